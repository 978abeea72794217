//! The limits for Compose files and env files. Aliases, variables, `include` and `extends` let a short file grow without end.

/// The most YAML values of a project, after its aliases, `include` and `extends` are resolved.
pub(crate) const VALUES_MAX: usize = 200_000;
/// The maximum total length of a project's keys and strings in bytes, also after `include` and `extends`.
pub(crate) const TEXT_LEN_MAX: usize = 64 << 20;
/// The most ports of a service, after its ranges are resolved.
pub(crate) const PORTS_MAX: usize = 65_536;
/// The most entries of `include` that a project follows. A file that is included twice counts twice.
pub(crate) const INCLUDES_MAX: usize = 1000;
/// The most bytes that variables may add to one value, and to an env file or to all Compose files.
pub(crate) const VALUE_GROWTH_MAX: usize = 1 << 20;
pub(crate) const TOTAL_GROWTH_MAX: usize = 16 << 20;
/// How deep variables may be nested in the defaults of others.
pub(crate) const NESTING_MAX: usize = 100;

#[cfg(test)]
mod tests {
    use crate::files::ComposeSources;
    use crate::host::ComposeHost;

    #[track_caller]
    fn check(files: &[(&str, &str)], want: &str) {
        let loaded = ComposeSources::open(ComposeHost::with_files(files), &[], &[]).and_then(|it| it.load(true));
        let error = format!("{:#}", loaded.map(drop).unwrap_err());
        assert!(error.contains(want), "{error:.500}");
    }

    #[test]
    fn aliases_and_extends_cannot_multiply_values() {
        let level = |at: usize| format!("x-{at}: &a{at} [{}]\n", format!("*a{},", at - 1).repeat(9));
        let aliases = format!("x-0: &a0 [1,1,1]\n{}", String::from_iter((1..8).map(level)));
        check(&[("compose.yaml", &aliases)], "more than 200000 values");

        let services = String::from_iter((0..300).map(|at| format!("  s{at}: {{extends: base}}\n")));
        let extends = format!("services:\n  base: {{command: [{}]}}\n{services}", "a,".repeat(1000));
        check(&[("compose.yaml", &extends)], "more than 200000 values");
    }

    #[test]
    fn extends_cannot_multiply_text() {
        let services = String::from_iter((0..200).map(|at| format!("  s{at}: {{extends: base}}\n")));
        let extends = format!("services:\n  base: {{image: {}}}\n{services}", "a".repeat(400_000));
        check(&[("compose.yaml", &extends)], "more than 64 MiB");
    }

    #[test]
    fn includes_cannot_multiply_files() {
        let names =
            Vec::from_iter((0..=40).map(|at| if at == 0 { "compose.yaml".into() } else { format!("{at}.yaml") }));
        let texts =
            Vec::from_iter(names[1..].iter().map(|next| format!("include: [{next}, {next}]")).chain(["{}".into()]));
        let files = Vec::from_iter(names.iter().zip(&texts).map(|(name, text)| (name.as_str(), text.as_str())));
        check(&files, "more than 1000 entries of include");
    }

    #[test]
    fn variables_cannot_multiply_text() {
        let doubling = |count: usize| {
            format!("A0=aa\n{}", String::from_iter((0..count).map(|at| format!("A{}=$A{at}$A{at}\n", at + 1))))
        };
        check(&[("compose.yaml", "{}"), (".env", &doubling(60))], "line 21: variables add more than 1 MiB");
        let large = doubling(18);
        let copies = format!("{large}{}", "B=$A18\n".repeat(40));
        check(&[("compose.yaml", "{}"), (".env", &copies)], "variables add more than 16 MiB");
        let uses = format!("x-uses: [{}]", "$A18,".repeat(40));
        check(&[("compose.yaml", &uses), (".env", &large)], "variables add more than 16 MiB");
        let nested = format!("x-deep: '{}a{}'", "${A:-".repeat(5000), "}".repeat(5000));
        check(&[("compose.yaml", &nested)], "more than 100 levels");
    }
}
