//! An implementation of Go templates, for `--format` options and for templates in service specs.
//!
//! Supports everything but `define`, `template` and `block`, and has the functions of Docker's client. The data is JSON,
//! which lacks Go's types, so some templates work that Go refuses. `tests/recorded.rs` compares the others.

mod evaluation;
mod functions;
#[cfg(test)]
mod fuzz;
mod printing;
mod syntax;
mod tokens;

use serde_json::Value;

use self::evaluation::{Members, evaluate};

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
    syntax::parse(template).map(drop).map_err(TemplateError)
}

/// Evaluates a template with additional functions. The template may be a secret, so error messages
/// do not contain its full text.
pub fn render_with(template: &str, value: &Value, functions: Functions<'_>) -> Result<String, TemplateError> {
    evaluate(template, value, functions, Members::Exact).map_err(TemplateError)
}

/// Evaluates the template of a `--format` option, which users write for the structs of Docker's client.
///
/// A condition may name a member that the JSON leaves out, and `.ID` finds `Id`. `functions` also gets the calls of
/// methods, with names such as `.Label`.
pub fn render_format(template: &str, value: &Value, functions: Functions<'_>) -> Result<String, TemplateError> {
    let text = evaluate(template, value, functions, Members::OfStructs);
    text.map_err(|error| TemplateError(error.context(format!("template {template:?}"))))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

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
            (r#"{{printf "%-5s|%3d|%q" .Name .Count "x"}}{{print .Name 1}}"#, "web  |  3|\"x\"web1"),
            ("a {{- .Name -}} b{{/* said */}}", "awebb"),
            (r#"{{slice .Name 1}}{{truncate .Name 2}}{{pad "x" 1 1}}{{not .Spec.Empty}}"#, "ebwe x true"),
            (r#"{{range split "a,b" ","}}<{{.}}>{{end}}"#, "<a><b>"),
        ] {
            assert_eq!(render(template, &value()).unwrap(), want, "{template}");
        }
    }

    #[test]
    fn format_option_knows_the_members_that_json_leaves_out_or_spells_differently() {
        let label = |name: &str, arguments: &[Value]| (name == ".Label").then(|| Ok(arguments[0].clone()));
        for (template, want) in [
            ("{{if .Spec.Health}}{{.Spec.Health.Status}}{{else}}none{{end}}", "none"),
            (
                r#"{{if and .Health (eq .Health.Status "up")}}up{{end}}{{with $.Health}}{{.}}{{end}}{{range .Ports}}{{end}}"#,
                "",
            ),
            ("{{.Networks.front.IpAddress}}", "10.0.0.2"),
            (r#"{{.Label "a"}} {{"b" | .Label | upper}}"#, "a B"),
        ] {
            assert_eq!(render_format(template, &value(), &label).unwrap(), want, "{template}");
            assert!(render(template, &value()).is_err(), "{template}");
        }
        assert!(render_format("{{.Health}}", &value(), &label).is_err());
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
            ("{{break}}", "outside of range"),
            (r#"{{"}}"#, "unterminated"),
        ] {
            let error = render(template, &value()).unwrap_err().to_string();
            assert!(error.contains(reason) && error.contains("template"), "{template}: {error}");
        }
        for (endless, reason) in [
            (r#"{{printf "%99999999s" .Name}}"#.to_owned(), "invalid width"),
            (r#"{{pad .Name 99999999 1}}"#.to_owned(), "padded"),
            (format!("{{{{$a := .Name}}}}{}", r#"{{$a := printf "%s%s" $a $a}}"#.repeat(40)), "longer"),
            ("{{range 99999999999}}{{end}}".to_owned(), "output limit"),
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
