//! Parses the rule of a router, as far as it consists of `Host` and `PathPrefix`.

use anyhow::{Context as _, bail, ensure};

/// The limits for the nesting of parentheses, and for the hosts and paths of one rule.
const DEPTH_MAX: usize = 8;
const MATCHES_MAX: usize = 100;

/// One way to satisfy a rule.
#[derive(Clone, Default)]
struct Match {
    host: Option<String>,
    path: Option<String>,
}

/// Returns the hosts that a rule matches, each with a path that is empty or starts with `/`.
pub(super) fn parse(rule: &str) -> anyhow::Result<Vec<(String, String)>> {
    let mut parser = Parser { rest: rule };
    let matches = parser.alternatives(0)?;
    ensure!(parser.rest.trim().is_empty(), "cannot read the rule at {:?}", parser.rest);
    let complete = |found: Match| {
        let host = found.host.context("the rule matches any host, but a route needs a name")?;
        Ok((host.to_lowercase(), found.path.filter(|path| path != "/").unwrap_or_default()))
    };
    matches.into_iter().map(complete).collect()
}

struct Parser<'a> {
    rest: &'a str,
}

impl Parser<'_> {
    fn take(&mut self, token: &str) -> bool {
        self.rest.trim_start().strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    fn alternatives(&mut self, depth: usize) -> anyhow::Result<Vec<Match>> {
        ensure!(depth <= DEPTH_MAX, "the rule is nested too deeply");
        let mut all = self.conjunction(depth)?;
        while self.take("||") {
            all.extend(self.conjunction(depth)?);
        }
        Ok(all)
    }

    fn conjunction(&mut self, depth: usize) -> anyhow::Result<Vec<Match>> {
        let mut all = self.matcher(depth)?;
        while self.take("&&") {
            let others = self.matcher(depth)?;
            ensure!(all.len() * others.len() <= MATCHES_MAX, "the rule has too many hosts and paths");
            let mut combined = Vec::new();
            for (left, right) in
                all.iter().flat_map(|left| others.iter().map(move |right| (left.clone(), right.clone())))
            {
                let has_two =
                    left.host.is_some() && right.host.is_some() || left.path.is_some() && right.path.is_some();
                ensure!(!has_two, "the rule needs two hosts or two paths at once");
                combined.push(Match { host: left.host.or(right.host), path: left.path.or(right.path) });
            }
            all = combined;
        }
        Ok(all)
    }

    fn matcher(&mut self, depth: usize) -> anyhow::Result<Vec<Match>> {
        if self.take("(") {
            let inner = self.alternatives(depth + 1)?;
            ensure!(self.take(")"), "the rule lacks a parenthesis");
            return Ok(inner);
        }
        let (name, rest) = self.rest.split_once('(').context("cannot read the rule")?;
        let is_host = match name.trim().to_lowercase().as_str() {
            "host" | "hostheader" => true,
            "pathprefix" => false,
            _ => bail!("only Host and PathPrefix can be translated, not {}", name.trim()),
        };
        self.rest = rest;
        let mut all = Vec::new();
        loop {
            let quote = ["`", "\""].into_iter().find(|quote| self.take(quote)).context("the rule lacks a quote")?;
            let (text, rest) = self.rest.split_once(quote).context("the rule lacks a quote")?;
            self.rest = rest;
            let is_plain =
                !text.contains(['{', '*']) && if is_host { !text.contains('/') } else { text.starts_with('/') };
            ensure!(is_plain, "{text:?} is not a plain host or path");
            let text = Some(text.to_owned());
            all.push(if is_host { Match { host: text, path: None } } else { Match { host: None, path: text } });
            if !self.take(",") {
                ensure!(self.take(")"), "the rule lacks a parenthesis");
                return Ok(all);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_is_translated_completely_or_not_at_all() {
        for (rule, expected) in [
            ("Host(`A.com`)", Some("a.com")),
            ("Host(`a.com`, `b.com`) && PathPrefix(`/api/`)", Some("a.com/api/ b.com/api/")),
            ("(Host(`a.com`) || Host(`b.com`)) && PathPrefix(`/`)", Some("a.com b.com")),
            ("Host(`a.com`) || Host(`b.com`) && PathPrefix(`/x`)", Some("a.com b.com/x")),
            ("Host(`a.com`) && !PathPrefix(`/admin`)", None),
            ("Host(`a.com`) && ClientIP(`10.0.0.0/8`)", None),
            ("Host(`a.com`) && Path(`/x`)", None),
            ("PathPrefix(`/x`)", None),
            ("Host(`a.com`) Host(`b.com`)", None),
        ] {
            let found =
                parse(rule).ok().map(|all| all.into_iter().map(|(host, path)| host + &path).collect::<Vec<_>>());
            assert_eq!(found.map(|all| all.join(" ")).as_deref(), expected, "{rule}");
        }
    }

    #[test]
    fn fuzz_rule() {
        bolero::check!().for_each(|bytes: &[u8]| drop(parse(&String::from_utf8_lossy(bytes))));
    }
}
