//! Parses a template into a tree.

use anyhow::{bail, ensure};
use serde_json::Value;

use crate::tokens::{Segment, Token, segments};

/// Maximum nesting depth of blocks and parentheses.
const DEPTH_MAX: usize = 64;

#[derive(Debug)]
pub(crate) enum Node<'a> {
    Text(&'a str),
    /// An action that prints the result of its pipeline, unless it sets a variable.
    Action(Binding<'a>),
    Block(Block<'a>),
    Break,
    Continue,
}

#[derive(Debug)]
pub(crate) struct Block<'a> {
    pub(crate) kind: BlockKind,
    pub(crate) head: Binding<'a>,
    pub(crate) body: Vec<Node<'a>>,
    /// The nodes after `else`.
    pub(crate) otherwise: Vec<Node<'a>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BlockKind {
    If,
    With,
    Range,
}

/// A pipeline and the variables that get its result, as in `$key, $value := .Labels`.
#[derive(Debug)]
pub(crate) struct Binding<'a> {
    pub(crate) variables: Vec<&'a str>,
    /// Whether `:=` declares the variables. `=` changes existing ones, which may belong to a surrounding block.
    pub(crate) declares: bool,
    pub(crate) pipeline: Pipeline<'a>,
}

/// A sequence of commands. Each gets the result of the previous one as its last argument.
pub(crate) type Pipeline<'a> = Vec<Vec<Operand<'a>>>;

#[derive(Debug)]
pub(crate) enum Operand<'a> {
    Function(&'a str),
    Constant(Value),
    Field(&'a str),
    /// A variable, and the path of a field in its value.
    Variable(&'a str, &'a str),
    /// A pipeline in parentheses, and the path of a field in its result.
    Nested(Pipeline<'a>, &'a str),
}

/// The place of a list of nodes in the template.
#[derive(Clone, Copy, Default)]
struct Nesting {
    depth: usize,
    is_in_range: bool,
}

pub(crate) fn parse(template: &str) -> anyhow::Result<Vec<Node<'_>>> {
    let segments = segments(template)?;
    let (nodes, end) = parse_nodes(&mut segments.as_slice(), Nesting::default())?;
    if let [Token::Name(word), ..] = end {
        bail!("{{{{{word}}}}} without a matching if, with or range");
    }
    Ok(nodes)
}

/// Parses until the next `end` or `else` of the surrounding block, and also returns the tokens of that action.
fn parse_nodes<'s, 'a>(
    rest: &mut &'s [Segment<'a>],
    nesting: Nesting,
) -> anyhow::Result<(Vec<Node<'a>>, &'s [Token<'a>])> {
    ensure!(nesting.depth < DEPTH_MAX, "the template is nested too deeply");
    let mut nodes = Vec::new();
    while let Some(segment) = rest.split_off_first() {
        let tokens = match segment {
            Segment::Text(text) => {
                nodes.push(Node::Text(text));
                continue;
            }
            Segment::Action(tokens) => tokens.as_slice(),
        };
        nodes.push(match tokens {
            [Token::Name("end" | "else"), ..] => return Ok((nodes, tokens)),
            [Token::Name(word @ ("if" | "with" | "range")), head @ ..] => parse_block(word, head, rest, nesting)?,
            [Token::Name(word @ ("break" | "continue"))] if !nesting.is_in_range => {
                bail!("{{{{{word}}}}} outside of range")
            }
            [Token::Name("break")] => Node::Break,
            [Token::Name("continue")] => Node::Continue,
            _ => Node::Action(parse_binding(tokens, 1)?),
        });
    }
    Ok((nodes, &[]))
}

fn parse_block<'a>(
    word: &str,
    head: &[Token<'a>],
    rest: &mut &[Segment<'a>],
    outer: Nesting,
) -> anyhow::Result<Node<'a>> {
    let kind = match word {
        "if" => BlockKind::If,
        "with" => BlockKind::With,
        _ => BlockKind::Range,
    };
    let is_range = kind == BlockKind::Range;
    let head = parse_binding(head, if is_range { 2 } else { 1 })?;
    let inner = Nesting { depth: outer.depth + 1, ..outer };
    let (body, end) = parse_nodes(rest, Nesting { is_in_range: inner.is_in_range || is_range, ..inner })?;
    let otherwise = match end {
        [Token::Name("end"), ..] => Vec::new(),
        [Token::Name("else")] => {
            let (nodes, end) = parse_nodes(rest, inner)?;
            ensure!(end == [Token::Name("end")], "{{{{{word}}}}} has no {{{{end}}}}");
            nodes
        }
        [Token::Name("else"), Token::Name(again), head @ ..] if *again == word => {
            vec![parse_block(word, head, rest, inner)?]
        }
        [Token::Name("else"), ..] => bail!("within {{{{{word}}}}}, only {word} can follow else"),
        _ => bail!("{{{{{word}}}}} has no {{{{end}}}}"),
    };
    Ok(Node::Block(Block { kind, head, body, otherwise }))
}

fn parse_binding<'a>(tokens: &[Token<'a>], variables_max: usize) -> anyhow::Result<Binding<'a>> {
    use Token::{Assign, Comma, Declare, Variable};
    let (variables, operator, mut rest) = match tokens {
        [Variable(name, ""), operator @ (Declare | Assign), rest @ ..] => (vec![*name], operator, rest),
        [Variable(key, ""), Comma, Variable(value, ""), operator @ (Declare | Assign), rest @ ..] => {
            (vec![*key, *value], operator, rest)
        }
        _ => (Vec::new(), &Declare, tokens),
    };
    ensure!(variables.len() <= variables_max, "only range can set several variables");
    let pipeline = parse_pipeline(&mut rest, 0)?;
    ensure!(rest.is_empty(), ") without (");
    Ok(Binding { variables, declares: *operator == Declare, pipeline })
}

/// Parses until the end of the action, or until the parenthesis that closes the pipeline.
fn parse_pipeline<'a>(rest: &mut &[Token<'a>], depth: usize) -> anyhow::Result<Pipeline<'a>> {
    ensure!(depth < DEPTH_MAX, "the template is nested too deeply");
    let mut commands = Vec::new();
    let mut command = Vec::new();
    while let Some((token, after)) = rest.split_first().filter(|(token, _)| !matches!(token, Token::Close(_))) {
        *rest = after;
        match token {
            Token::Pipe => commands.push(std::mem::take(&mut command)),
            Token::Name(name) => command.push(Operand::Function(name)),
            Token::Constant(value) => command.push(Operand::Constant(value.clone())),
            Token::Field(path) => command.push(Operand::Field(path)),
            Token::Variable(name, path) => command.push(Operand::Variable(name, path)),
            Token::Open => {
                let nested = parse_pipeline(rest, depth + 1)?;
                let Some(Token::Close(path)) = rest.split_off_first() else { bail!("( without )") };
                command.push(Operand::Nested(nested, path));
            }
            Token::Close(_) | Token::Comma | Token::Declare | Token::Assign => {
                bail!(
                    "only variables can precede =, := or a comma: separate arguments with spaces, and compare with eq"
                )
            }
        }
    }
    commands.push(command);
    ensure!(commands.iter().all(|command| !command.is_empty()), "{{{{}}}} is empty: write a field such as .Name");
    Ok(commands)
}
