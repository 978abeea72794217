//! Evaluates the tree of a template.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;

use crate::Functions;
use crate::functions::{FUNCTIONS, call, is_true};
use crate::printing::printed;
use crate::syntax::{self, Binding, Block, BlockKind, Node, Operand};

/// Maximum number of steps in one evaluation. Limits the time for nested loops.
const STEPS_MAX: usize = 1_000_000;
/// Maximum length of the output in bytes.
const LEN_MAX: usize = 16 << 20;

/// The way in which fields are looked up in the data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Members {
    Exact,
    /// The data stands for Go's structs. Their JSON leaves out empty members, and spells some names differently.
    OfStructs,
}

/// The reason why a list of nodes has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Flow {
    Finished,
    Break,
    Continue,
}

/// The state of an evaluation.
struct Evaluation<'a> {
    /// The variables. Those of inner blocks come last.
    variables: Vec<(&'a str, Value)>,
    functions: Functions<'a>,
    members: Members,
    steps: usize,
    output: String,
}

pub(crate) fn evaluate(
    template: &str,
    value: &Value,
    functions: Functions<'_>,
    members: Members,
) -> anyhow::Result<String> {
    let nodes = syntax::parse(template)?;
    let variables = vec![("$", value.clone())];
    let mut evaluation = Evaluation { variables, functions, members, steps: 0, output: String::new() };
    evaluation.nodes(&nodes, value)?;
    Ok(evaluation.output)
}

impl<'a> Evaluation<'a> {
    fn nodes(&mut self, nodes: &[Node<'a>], dot: &Value) -> anyhow::Result<Flow> {
        for node in nodes {
            self.count_step()?;
            match node {
                Node::Text(text) => self.output += text,
                Node::Action(action) => {
                    let value = self.pipeline(&action.pipeline, dot, false)?;
                    if action.variables.is_empty() {
                        self.output += &printed(&value);
                    }
                    self.bind(action, Value::Null, value)?;
                }
                Node::Block(block) => {
                    let outer = self.variables.len();
                    let flow = self.block(block, dot)?;
                    self.variables.truncate(outer);
                    if flow != Flow::Finished {
                        return Ok(flow);
                    }
                }
                Node::Break => return Ok(Flow::Break),
                Node::Continue => return Ok(Flow::Continue),
            }
        }
        Ok(Flow::Finished)
    }

    fn count_step(&mut self) -> anyhow::Result<()> {
        self.steps += 1;
        ensure!(
            self.steps <= STEPS_MAX && self.output.len() <= LEN_MAX,
            "the template exceeds the step or output limit"
        );
        Ok(())
    }

    fn block(&mut self, block: &Block<'a>, dot: &Value) -> anyhow::Result<Flow> {
        let value = self.pipeline(&block.head.pipeline, dot, self.members == Members::OfStructs)?;
        self.bind(&block.head, value.clone(), value.clone())?;
        match block.kind {
            BlockKind::If if is_true(&value) => self.nodes(&block.body, dot),
            BlockKind::With if is_true(&value) => self.nodes(&block.body, &value),
            BlockKind::If | BlockKind::With => self.nodes(&block.otherwise, dot),
            BlockKind::Range => {
                let mut entries = entries(value)?.peekable();
                if entries.peek().is_none() {
                    return self.nodes(&block.otherwise, dot);
                }
                let outer = self.variables.len();
                for (key, value) in entries {
                    self.count_step()?;
                    self.variables.truncate(outer);
                    self.bind(&block.head, key, value.clone())?;
                    if self.nodes(&block.body, &value)? == Flow::Break {
                        break;
                    }
                }
                Ok(Flow::Finished)
            }
        }
    }

    /// Sets the variables of a binding. The last one gets `value`, and the one before it gets `key`.
    fn bind(&mut self, binding: &Binding<'a>, key: Value, value: Value) -> anyhow::Result<()> {
        for (name, value) in binding.variables.iter().rev().zip([value, key]) {
            if binding.declares {
                self.variables.push((name, value));
            } else {
                let index = self.variable_index(name)?;
                self.variables[index].1 = value;
            }
        }
        Ok(())
    }

    fn variable_index(&self, name: &str) -> anyhow::Result<usize> {
        let found = self.variables.iter().rposition(|(known, _)| *known == name);
        found.with_context(|| format!("undefined variable {name}: declare it with {name} := …"))
    }

    /// Returns the result of a pipeline. With `is_optional`, a missing field is null instead of an error.
    fn pipeline(&self, commands: &[Vec<Operand<'_>>], dot: &Value, is_optional: bool) -> anyhow::Result<Value> {
        let mut last = None;
        for command in commands {
            let result = match command.as_slice() {
                [Operand::Function(name), arguments @ ..] => self.call(name, arguments, last, dot)?,
                [only] if last.is_none() => self.operand(only, dot, is_optional)?,
                [Operand::Field(method), arguments @ ..] => self.call(method, arguments, last, dot)?,
                _ => bail!("a function is missing before its arguments: one of {}", FUNCTIONS.join(", ")),
            };
            ensure!(
                result.as_str().is_none_or(|text| text.len() <= LEN_MAX),
                "a string is longer than {LEN_MAX} bytes"
            );
            last = Some(result);
        }
        Ok(last.unwrap_or_default())
    }

    /// Calls a function with `arguments`, and with the result of the previous command.
    fn call(&self, name: &str, arguments: &[Operand<'_>], piped: Option<Value>, dot: &Value) -> anyhow::Result<Value> {
        // For a member that a response of the API leaves out, Docker's `json` prints `null`.
        let is_optional = name == "json" || self.members == Members::OfStructs && matches!(name, "and" | "or" | "not");
        let mut values = Vec::new();
        for argument in arguments {
            let value = self.operand(argument, dot, is_optional)?;
            // These functions stop at the first argument that decides the result.
            if name == if is_true(&value) { "or" } else { "and" } {
                return Ok(value);
            }
            values.push(value);
        }
        values.extend(piped);
        match (self.functions)(name, &values) {
            Some(result) => result.map_err(anyhow::Error::msg),
            None => call(name, &values),
        }
    }

    fn operand(&self, operand: &Operand<'_>, dot: &Value, is_optional: bool) -> anyhow::Result<Value> {
        let found = match operand {
            Operand::Constant(value) => return Ok(value.clone()),
            Operand::Function(name) => return self.call(name, &[], None, dot),
            Operand::Field(path) => self.field(dot, path),
            Operand::Variable(name, path) => self.field(&self.variables[self.variable_index(name)?].1, path),
            Operand::Nested(pipeline, path) => self.field(&self.pipeline(pipeline, dot, false)?, path),
        };
        if is_optional { Ok(found.unwrap_or_default()) } else { found }
    }

    fn field(&self, mut value: &Value, path: &str) -> anyhow::Result<Value> {
        for name in path.split('.').filter(|name| !name.is_empty()) {
            let members = || value.as_object().into_iter().flatten();
            let is_spelling = |key: &str| self.members == Members::OfStructs && key.eq_ignore_ascii_case(name);
            let found = value.get(name).or_else(|| Some(members().find(|(key, _)| is_spelling(key))?.1));
            value = found.with_context(|| {
                let known = Vec::from_iter(members().map(|(key, _)| key.as_str()));
                format!("there is no {path}: {name:?} is not among {}", known.join(", "))
            })?;
        }
        Ok(value.clone())
    }
}

/// Returns the keys and the values that `range` visits.
fn entries(value: Value) -> anyhow::Result<Box<dyn Iterator<Item = (Value, Value)>>> {
    Ok(match value {
        Value::Null => Box::new(std::iter::empty()),
        Value::Array(list) => Box::new(list.into_iter().enumerate().map(|(index, value)| (index.into(), value))),
        // Go visits a map in the order of its keys.
        Value::Object(map) => Box::new(BTreeMap::from_iter(map).into_iter().map(|(key, value)| (key.into(), value))),
        other => {
            let count =
                other.as_i64().with_context(|| format!("cannot range over {other}: it is neither a list nor a map"))?;
            Box::new((0..count).map(|index| (index.into(), index.into())))
        }
    })
}
