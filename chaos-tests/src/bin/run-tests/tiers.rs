//! Reads `chaos-tests/tiers.txt`, which says when each test runs.

use std::str::FromStr;

use anyhow::{bail, ensure};

/// The first target of `make` that runs a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tier {
    Test,
    TestAll,
    Soak,
}

impl FromStr for Tier {
    type Err = anyhow::Error;

    fn from_str(name: &str) -> anyhow::Result<Self> {
        match name {
            "test" => Ok(Self::Test),
            "test-all" => Ok(Self::TestAll),
            "soak" => Ok(Self::Soak),
            _ => bail!("unknown tier {name:?}: choose test, test-all or soak"),
        }
    }
}

/// How a test shares the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    Shared,
    /// Only tests in the background run at the same time.
    Alone,
    /// The test only computes, and gets the CPU time that the others leave.
    Background,
}

pub(crate) struct Tiers(Vec<Rule>);

/// The settings for all tests whose names start with `prefix`.
struct Rule {
    prefix: String,
    tier: Tier,
    mode: Mode,
}

impl FromStr for Tiers {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let mut rules = Vec::new();
        let mut section = "test";
        for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if line.starts_with('[') {
                section = line.trim_matches(['[', ']']);
            } else {
                let (tier, mode) = match section.split_once(", ") {
                    None => (section, Mode::Shared),
                    Some((tier, "alone")) => (tier, Mode::Alone),
                    Some((tier, "background")) => (tier, Mode::Background),
                    Some((_, mode)) => bail!("unknown mode {mode:?}: choose alone or background"),
                };
                rules.push(Rule { prefix: line.to_owned(), tier: tier.parse()?, mode });
            }
        }
        Ok(Self(rules))
    }
}

impl Tiers {
    pub(crate) fn tier_of(&self, test: &str) -> Tier {
        self.rule_for(test).map_or(Tier::Test, |rule| rule.tier)
    }

    pub(crate) fn mode_of(&self, test: &str) -> Mode {
        self.rule_for(test).map_or(Mode::Shared, |rule| rule.mode)
    }

    /// Fails if a rule of the `wanted` tiers matches no test. A renamed test would otherwise change its tier unnoticed.
    pub(crate) fn check(&self, wanted: &[Tier], tests: &[&str]) -> anyhow::Result<()> {
        for Rule { prefix, .. } in self.0.iter().filter(|rule| wanted.contains(&rule.tier)) {
            let is_used = tests.iter().any(|test| test.starts_with(prefix));
            ensure!(is_used, "chaos-tests/tiers.txt names {prefix:?}, but there is no such test");
        }
        Ok(())
    }

    fn rule_for(&self, test: &str) -> Option<&Rule> {
        self.0.iter().filter(|rule| test.starts_with(&rule.prefix)).max_by_key(|rule| rule.prefix.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "[test]\nsystem join\n# A comment.\n[test-all]\nsystem\n[test-all, alone]\nsystem browser::";

    #[test]
    fn longest_prefix_decides() {
        let tiers: Tiers = FILE.parse().unwrap();
        for (test, tier, mode) in [
            ("pki token", Tier::Test, Mode::Shared),
            ("system join", Tier::Test, Mode::Shared),
            ("system leave", Tier::TestAll, Mode::Shared),
            ("system browser::login", Tier::TestAll, Mode::Alone),
        ] {
            assert_eq!((tiers.tier_of(test), tiers.mode_of(test)), (tier, mode), "{test}");
        }
    }

    #[test]
    fn misspelt_names_are_refused() {
        let tiers: Tiers = FILE.parse().unwrap();
        assert!(tiers.check(&[Tier::Test], &["system join"]).is_ok());
        assert!(tiers.check(&[Tier::Test], &["system renamed"]).is_err());
        assert!("[sook]\nsystem".parse::<Tiers>().is_err());
    }
}
