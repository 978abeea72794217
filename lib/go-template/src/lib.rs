//! An implementation of Go templates, for `--format` options and for templates in service specs.
//!
//! Supports fields, `range`, `if`, `with`, variables, pipelines, and the functions of Docker's
//! client.

mod functions;

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};

use self::functions::{FUNCTIONS, call};

/// Maximum nesting depth of blocks and parentheses.
const DEPTH_MAX: usize = 64;
/// Maximum number of steps in one evaluation. Limits the time for nested loops.
const STEPS_MAX: usize = 1_000_000;
/// Maximum length of the output in bytes.
const LEN_MAX: usize = 16 << 20;

/// The reason why a template is invalid or cannot be evaluated.
#[derive(Debug, thiserror::Error)]
#[error("{0:#}")]
pub struct TemplateError(anyhow::Error);

/// Additional functions for a template. Gets the name and arguments of each call, and returns
/// `None` if it does not provide this function.
pub type Functions<'a> = &'a dyn Fn(&str, &[Value]) -> Option<Result<Value, String>>;

/// Evaluates a template with the given data.
pub fn render(template: &str, value: &Value) -> Result<String, TemplateError> {
    let expanded = render_with(template, value, &|_, _| None);
    expanded.map_err(|error| TemplateError(error.0.context(format!("template {template:?}"))))
}

/// Checks the syntax of a template. Does not check whether the fields exist.
pub fn check(template: &str) -> Result<(), TemplateError> {
    nodes(template).map(drop).map_err(TemplateError)
}

fn nodes(template: &str) -> anyhow::Result<Vec<Node>> {
    let segments = segments(template)?;
    let (nodes, end) = parse(&mut segments.as_slice(), 0)?;
    ensure!(end.is_none(), "{{{{{}}}}} without a matching if, with or range", end.unwrap_or_default());
    Ok(nodes)
}

/// Evaluates a template with additional functions. The template may be a secret, so error messages
/// do not contain its full text.
pub fn render_with(template: &str, value: &Value, functions: Functions<'_>) -> Result<String, TemplateError> {
    let expanded = || {
        let nodes = nodes(template)?;
        let mut scope = Scope { variables: vec![("$".to_owned(), value.clone())], functions, steps: 0 };
        let mut text = String::new();
        execute(&nodes, value, &mut scope, &mut text)?;
        anyhow::Ok(text)
    };
    expanded().map_err(TemplateError)
}

/// A part of a template: literal text, or the content of `{{…}}`.
#[derive(Debug, Clone, PartialEq)]
enum Segment {
    Text(String),
    Action(String),
}

fn segments(template: &str) -> anyhow::Result<Vec<Segment>> {
    let mut segments = Vec::new();
    let mut rest = template;
    let mut trim = false;
    loop {
        let (before, after) = rest.split_once("{{").map_or((rest, None), |(before, after)| (before, Some(after)));
        let mut text = before.to_owned();
        if trim {
            text = text.trim_start().to_owned();
        }
        let Some(after) = after else {
            segments.push(Segment::Text(text));
            return Ok(segments);
        };
        let (action, after) = after.split_once("}}").context("{{ without }}")?;
        if let Some(own) = action.strip_prefix("- ") {
            segments.push(Segment::Text(text.trim_end().to_owned()));
            segments.push(Segment::Action(own.to_owned()));
        } else {
            segments.push(Segment::Text(text));
            segments.push(Segment::Action(action.to_owned()));
        }
        trim = action.ends_with(" -");
        if let (true, Some(Segment::Action(action))) = (trim, segments.last_mut()) {
            action.truncate(action.len() - 2);
        }
        rest = after;
    }
}

#[derive(Debug, Clone)]
enum Node {
    Text(String),
    Print(Pipeline),
    /// `$name := pipeline` declares a variable.
    Declare(String, Pipeline),
    /// `$name = pipeline` changes a variable, which may belong to a surrounding block.
    Assign(String, Pipeline),
    If(Pipeline, Vec<Self>, Vec<Self>),
    With(Pipeline, Vec<Self>, Vec<Self>),
    Range {
        names: Vec<String>,
        over: Pipeline,
        each: Vec<Self>,
        none: Vec<Self>,
    },
}

/// Parses until the next `end` or `else` of the surrounding block, and also returns that action.
fn parse(rest: &mut &[Segment], depth: usize) -> anyhow::Result<(Vec<Node>, Option<String>)> {
    ensure!(depth < DEPTH_MAX, "the template is nested too deeply");
    let mut nodes = Vec::new();
    while let Some((segment, after)) = rest.split_first() {
        *rest = after;
        let action = match segment {
            Segment::Text(text) => {
                nodes.push(Node::Text(text.clone()));
                continue;
            }
            Segment::Action(action) => action.trim(),
        };
        let (word, more) = action.split_once(char::is_whitespace).unwrap_or((action, ""));
        match word {
            "end" | "else" => return Ok((nodes, Some(action.to_owned()))),
            _ if action.starts_with("/*") => {}
            "if" | "with" | "range" => nodes.push(parse_block(word, more, rest, depth)?),
            _ => {
                let (names, operator, text) = split_assignment(action);
                let pipeline = parse_pipeline(text)?;
                nodes.push(match names.as_slice() {
                    [] => Node::Print(pipeline),
                    [name] if operator == "=" => Node::Assign((*name).to_owned(), pipeline),
                    [name] => Node::Declare((*name).to_owned(), pipeline),
                    _ => bail!("{{{{{action}}}}} sets several variables: only range can do that"),
                });
            }
        }
    }
    Ok((nodes, None))
}

fn parse_block(word: &str, head: &str, rest: &mut &[Segment], depth: usize) -> anyhow::Result<Node> {
    let (names, _, text) = split_assignment(head);
    let names = names.into_iter().map(str::to_owned).collect();
    let pipeline = parse_pipeline(text)?;
    let (body, end) = parse(rest, depth + 1)?;
    let mut other = Vec::new();
    match end.as_deref().map(|end| end.split_once(char::is_whitespace).unwrap_or((end, ""))) {
        Some(("end", _)) => {}
        Some(("else", "")) => {
            let (nodes, end) = parse(rest, depth + 1)?;
            ensure!(end.as_deref() == Some("end"), "{{{{{word}}}}} has no {{{{end}}}}");
            other = nodes;
        }
        Some(("else", more)) => {
            let (again, head) = more.split_once(char::is_whitespace).unwrap_or((more, ""));
            ensure!(again == word, "{{{{else {more}}}}} does not go with {{{{{word}}}}}");
            other.push(parse_block(word, head, rest, depth + 1)?);
        }
        _ => bail!("{{{{{word}}}}} has no {{{{end}}}}"),
    }
    Ok(match word {
        "if" => Node::If(pipeline, body, other),
        "with" => Node::With(pipeline, body, other),
        _ => Node::Range { names, over: pipeline, each: body, none: other },
    })
}

/// Splits `$a, $b := pipeline` or `$a = pipeline` into the variables, the operator and the
/// pipeline. There are no variables if the text is only a pipeline.
fn split_assignment(text: &str) -> (Vec<&str>, &str, &str) {
    let is_variable = |name: &&str| {
        name.strip_prefix('$').is_some_and(|name| name.chars().all(|char| char.is_alphanumeric() || char == '_'))
    };
    for operator in [":=", "="] {
        let Some((names, pipeline)) = text.split_once(operator) else { continue };
        let names: Vec<&str> = names.split(',').map(str::trim).collect();
        if names.iter().all(is_variable) {
            return (names, operator, pipeline);
        }
    }
    (Vec::new(), "", text)
}

fn parse_pipeline(text: &str) -> anyhow::Result<Pipeline> {
    let tokens = tokens(text)?;
    let mut rest = tokens.as_slice();
    let pipeline = Pipeline::parse(&mut rest, 0)?;
    ensure!(rest.is_empty(), "unexpected ) in {text:?}");
    Ok(pipeline)
}

#[derive(Debug, Clone, PartialEq)]
enum Token {
    /// A function name, field, variable or number.
    Word(String),
    Text(String),
    Pipe,
    Open,
    Close,
}

fn tokens(text: &str) -> anyhow::Result<Vec<Token>> {
    let mut tokens = Vec::new();
    let mut chars = text.chars().peekable();
    while let Some(&next) = chars.peek() {
        match next {
            _ if next.is_whitespace() => drop(chars.next()),
            '|' | '(' | ')' => {
                chars.next();
                tokens.push(match next {
                    '|' => Token::Pipe,
                    '(' => Token::Open,
                    _ => Token::Close,
                });
            }
            '"' | '`' => {
                chars.next();
                let mut string = String::new();
                loop {
                    match chars.next().with_context(|| format!("unterminated string in {text:?}"))? {
                        end if end == next => break,
                        '\\' if next == '"' => string.push(match chars.next().unwrap_or('\\') {
                            'n' => '\n',
                            't' => '\t',
                            other => other,
                        }),
                        other => string.push(other),
                    }
                }
                tokens.push(Token::Text(string));
            }
            _ => {
                let mut word = String::new();
                while let Some(&part) = chars.peek().filter(|part| !part.is_whitespace() && !"|()\"`".contains(**part))
                {
                    word.push(part);
                    chars.next();
                }
                tokens.push(Token::Word(word));
            }
        }
    }
    Ok(tokens)
}

/// A sequence of commands. Each gets the result of the previous one as its last argument.
#[derive(Debug, Clone)]
struct Pipeline(Vec<Vec<Operand>>);

#[derive(Debug, Clone)]
enum Operand {
    Word(String),
    Text(String),
    /// A pipeline in parentheses, followed by the path of a field in its result.
    Nested(Pipeline, String),
}

impl Pipeline {
    fn parse(rest: &mut &[Token], depth: usize) -> anyhow::Result<Self> {
        ensure!(depth < DEPTH_MAX, "the template is nested too deeply");
        let mut commands = vec![Vec::new()];
        while let Some((token, after)) = rest.split_first() {
            if *token == Token::Close {
                break;
            }
            *rest = after;
            let command = commands.last_mut().expect("the list starts with one command");
            match token {
                Token::Pipe => commands.push(Vec::new()),
                Token::Word(word) => command.push(Operand::Word(word.clone())),
                Token::Text(text) => command.push(Operand::Text(text.clone())),
                Token::Open | Token::Close => {
                    let nested = Self::parse(rest, depth + 1)?;
                    let Some((Token::Close, after)) = rest.split_first() else { bail!("( without )") };
                    *rest = after;
                    let mut fields = String::new();
                    if let Some((Token::Word(word), after)) = rest.split_first()
                        && word.starts_with('.')
                    {
                        fields.clone_from(word);
                        *rest = after;
                    }
                    command.push(Operand::Nested(nested, fields));
                }
            }
        }
        ensure!(commands.iter().all(|command| !command.is_empty()), "{{{{}}}} is empty: write a field such as .Name");
        Ok(Self(commands))
    }

    fn run(&self, dot: &Value, scope: &Scope<'_>) -> anyhow::Result<Value> {
        let mut last = None;
        for command in &self.0 {
            let is_function = |word: &str| word.starts_with(char::is_alphabetic) && literal(word).is_none();
            last = Some(match command.as_slice() {
                [Operand::Word(name), arguments @ ..] if is_function(name) => {
                    let arguments = arguments.iter().map(|argument| match (argument.value(dot, scope), argument) {
                        // Optional members are missing in responses of the API. Docker prints
                        // `null`.
                        (Err(_), Operand::Word(word)) if name == "json" && word.starts_with('.') => Ok(Value::Null),
                        (value, _) => value,
                    });
                    let arguments = arguments.chain(last.take().map(Ok)).collect::<anyhow::Result<Vec<_>>>()?;
                    scope.call(name, &arguments)?
                }
                [only] if last.is_none() => only.value(dot, scope)?,
                _ => bail!("a function is missing before its arguments: one of {}", FUNCTIONS.join(", ")),
            });
            let len = last.as_ref().and_then(Value::as_str).map_or(0, str::len);
            ensure!(len <= LEN_MAX, "a string is longer than {LEN_MAX} bytes");
        }
        Ok(last.unwrap_or_default())
    }
}

fn literal(word: &str) -> Option<Value> {
    match word {
        "true" => Some(json!(true)),
        "false" => Some(json!(false)),
        "nil" => Some(Value::Null),
        _ => serde_json::from_str(word).ok().filter(Value::is_number),
    }
}

impl Operand {
    fn value(&self, dot: &Value, scope: &Scope<'_>) -> anyhow::Result<Value> {
        match self {
            Self::Text(text) => Ok(json!(text)),
            Self::Nested(pipeline, fields) => lookup(&pipeline.run(dot, scope)?, fields).cloned(),
            Self::Word(word) if word.starts_with('.') => lookup(dot, word).cloned(),
            Self::Word(word) if word.starts_with('$') => {
                let (name, fields) = word.split_at(word.find('.').unwrap_or(word.len()));
                lookup(scope.get(name)?, fields).cloned()
            }
            Self::Word(word) => match literal(word) {
                Some(value) => Ok(value),
                None => scope.call(word, &[]),
            },
        }
    }
}

/// The variables, functions and step count of an evaluation. Variables of inner blocks come last.
struct Scope<'a> {
    variables: Vec<(String, Value)>,
    functions: Functions<'a>,
    /// Number of steps executed so far.
    steps: usize,
}

impl Scope<'_> {
    fn call(&self, name: &str, arguments: &[Value]) -> anyhow::Result<Value> {
        match (self.functions)(name, arguments) {
            Some(result) => result.map_err(anyhow::Error::msg),
            None => call(name, arguments),
        }
    }

    fn get(&self, name: &str) -> anyhow::Result<&Value> {
        let found = self.variables.iter().rev().find(|(known, _)| known == name);
        found.map(|(_, value)| value).with_context(|| format!("undefined variable {name}: declare it with {name} := …"))
    }
}

fn execute(nodes: &[Node], dot: &Value, scope: &mut Scope<'_>, out: &mut String) -> anyhow::Result<()> {
    let outer = scope.variables.len();
    for node in nodes {
        scope.steps += 1;
        ensure!(scope.steps <= STEPS_MAX && out.len() <= LEN_MAX, "the template exceeds the step or output limit");
        match node {
            Node::Text(text) => *out += text,
            Node::Print(pipeline) => *out += &printed(&pipeline.run(dot, scope)?),
            Node::Declare(name, pipeline) => {
                let value = pipeline.run(dot, scope)?;
                scope.variables.push((name.clone(), value));
            }
            Node::Assign(name, pipeline) => {
                let value = pipeline.run(dot, scope)?;
                scope.get(name)?;
                let variable = scope.variables.iter_mut().rev().find(|(known, _)| known == name);
                variable.into_iter().for_each(|(_, old)| old.clone_from(&value));
            }
            Node::If(condition, yes, no) => {
                let chosen = if is_true(&condition.run(dot, scope)?) { yes } else { no };
                execute(chosen, dot, scope, out)?;
            }
            Node::With(pipeline, yes, no) => match pipeline.run(dot, scope)? {
                value if is_true(&value) => execute(yes, &value, scope, out)?,
                _ => execute(no, dot, scope, out)?,
            },
            Node::Range { names, over, each, none } => {
                let entries = entries(over.run(dot, scope)?)?;
                if entries.is_empty() {
                    execute(none, dot, scope, out)?;
                }
                for (key, value) in entries {
                    scope.steps += 1;
                    let before = scope.variables.len();
                    match names.as_slice() {
                        [] => {}
                        [name] => scope.variables.push((name.clone(), value.clone())),
                        [first, second, ..] => {
                            scope.variables.extend([(first.clone(), key), (second.clone(), value.clone())]);
                        }
                    }
                    execute(each, &value, scope, out)?;
                    scope.variables.truncate(before);
                }
            }
        }
    }
    scope.variables.truncate(outer);
    Ok(())
}

fn entries(value: Value) -> anyhow::Result<Vec<(Value, Value)>> {
    Ok(match value {
        Value::Null => Vec::new(),
        Value::Array(list) => list.into_iter().enumerate().map(|(index, value)| (json!(index), value)).collect(),
        Value::Object(map) => {
            // Iterates in the order of the keys, as Go does.
            map.into_iter().collect::<BTreeMap<_, _>>().into_iter().map(|(key, value)| (json!(key), value)).collect()
        }
        other => bail!("cannot range over {other}: it is neither a list nor a map"),
    })
}

fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(value) => *value,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(list) => !list.is_empty(),
        Value::Object(map) => !map.is_empty(),
    }
}

/// Formats a value as Go does.
fn printed(value: &Value) -> String {
    match value {
        Value::Null => "<no value>".into(),
        Value::String(text) => text.clone(),
        Value::Array(list) => format!("[{}]", list.iter().map(printed).collect::<Vec<_>>().join(" ")),
        Value::Object(map) => {
            let sorted: BTreeMap<_, _> = map.iter().collect();
            let members = sorted.iter().map(|(key, value)| format!("{key}:{}", printed(value)));
            format!("map[{}]", members.collect::<Vec<_>>().join(" "))
        }
        other => other.to_string(),
    }
}

fn lookup<'a>(value: &'a Value, path: &str) -> anyhow::Result<&'a Value> {
    path.split('.').filter(|part| !part.is_empty()).try_fold(value, |value, part| {
        value.get(part).with_context(|| {
            let known: Vec<_> =
                value.as_object().map(|map| map.keys().map(String::as_str).collect()).unwrap_or_default();
            format!("there is no {path}: {part:?} is not among {}", known.join(", "))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value() -> Value {
        json!({
            "Name": "web", "Count": 3, "Spec": {"Labels": {"a": "1", "b": "2"}, "Empty": null},
            "Cmd": ["sleep", "1000"],
            "Networks": {"front": {"IPAddress": "10.0.0.2"}, "back": {"IPAddress": "10.0.1.2"}},
        })
    }

    #[test]
    fn templates_are_evaluated_as_in_go() {
        for (template, want) in [
            ("{{.Name}}\t{{json .Spec.Labels}}", "web\t{\"a\":\"1\",\"b\":\"2\"}"),
            ("{{range .Networks}}{{.IPAddress}} {{end}}", "10.0.1.2 10.0.0.2 "),
            ("{{range $name, $net := .Networks}}{{$name}}={{$net.IPAddress}};{{end}}", "back=10.0.1.2;front=10.0.0.2;"),
            ("{{range $i, $word := .Cmd}}{{if $i}}, {{end}}{{$word}}{{end}}", "sleep, 1000"),
            ("{{range .Spec.Empty}}x{{else}}none{{end}}", "none"),
            ("{{.Cmd}} {{.Spec.Labels}} {{.Spec.Empty}}", "[sleep 1000] map[a:1 b:2] <no value>"),
            (r#"{{index .Spec.Labels "a"}}{{index .Spec.Labels "nope"}}{{index .Cmd 1}}"#, "11000"),
            (r#"{{(index .Networks "front").IPAddress}}"#, "10.0.0.2"),
            (r#"{{if and (eq .Name "web" "shop") (gt .Count 2)}}yes{{else}}no{{end}}"#, "yes"),
            (r#"{{if eq .Name "x"}}1{{else if eq .Count 3}}2{{else}}3{{end}}"#, "2"),
            ("{{with .Spec}}{{.Labels.a}}{{$.Name}}{{end}}", "1web"),
            ("{{$n := len .Cmd}}{{$n}}", "2"),
            ("{{$last := 0}}{{range $i, $word := .Cmd}}{{$last = $word}}{{end}}{{$last}}", "1000"),
            (r#"{{$n := len .Cmd}}{{$n | printf "a = b := %d"}}"#, "a = b := 2"),
            (
                r#"{{.Cmd | json}} {{join .Cmd "+"}} {{upper .Name}} {{title "a b"}}"#,
                "[\"sleep\",\"1000\"] sleep+1000 WEB A B",
            ),
            (r#"{{printf "%-5s|%3d|%q" .Name .Count "x"}}{{print .Name 1}}"#, "web  |  3|\"x\"web 1"),
            ("a {{- .Name -}} b{{/* said */}}", "awebb"),
            (r#"{{slice .Name 1}}{{truncate .Name 2}}{{pad "x" 1 1}}{{not .Spec.Empty}}"#, "ebwe x true"),
            (r#"{{range split "a,b" ","}}<{{.}}>{{end}}"#, "<a><b>"),
        ] {
            assert_eq!(render(template, &value()).unwrap(), want, "{template}");
        }
    }

    #[test]
    fn invalid_templates_are_rejected_with_a_reason() {
        for (template, reason) in [
            ("{{.Nope}}", "Name"),
            ("{{range .Cmd}}", "{{end}}"),
            ("{{.Name", "}}"),
            ("{{end}}", "without a matching if, with or range"),
            ("{{nope .Name}}", "nope"),
            ("{{}}", "is empty"),
            ("{{$x}}", "$x"),
            ("{{(.Name}}", ")"),
            ("{{index .Cmd 7}}", "beyond"),
            ("{{range .Name}}{{end}}", "neither"),
            ("{{.Name .Count}}", "function"),
        ] {
            let error = render(template, &value()).unwrap_err().to_string();
            assert!(error.contains(reason) && error.contains("template"), "{template}: {error}");
        }
        for (endless, reason) in [
            (r#"{{printf "%99999999s" .Name}}"#.to_owned(), "invalid width"),
            (r#"{{pad .Name 99999999 1}}"#.to_owned(), "padded"),
            (format!("{{{{$a := .Name}}}}{}", r#"{{$a := printf "%s%s" $a $a}}"#.repeat(40)), "longer"),
            ("{{range .Cmd}}".repeat(30) + &"{{end}}".repeat(30), "output limit"),
        ] {
            let nested = endless.replace(".Cmd", "$.Cmd");
            assert!(render(&nested, &value()).unwrap_err().to_string().contains(reason), "{endless}");
        }
        let deep = "{{if true}}".repeat(200) + &"{{end}}".repeat(200);
        assert!(render(&deep, &value()).is_err());
        let deep = format!("{{{{{}.Name{}}}}}", "(".repeat(200), ")".repeat(200));
        assert!(render(&deep, &value()).is_err());
    }
}
