//! Generates names for containers without one, such as `busy_clover`.

use rand::seq::IndexedRandom as _;

const ADJECTIVES: [&str; 64] = [
    "agile", "amber", "ample", "apt", "blithe", "bold", "brave", "bright", "brisk", "busy", "calm", "candid", "clever",
    "cosy", "crisp", "dapper", "deft", "eager", "early", "earnest", "fair", "fleet", "fond", "frank", "fresh",
    "gentle", "giddy", "glad", "golden", "graceful", "hardy", "hearty", "humble", "jolly", "keen", "kind", "lively",
    "lucid", "lucky", "mellow", "merry", "mild", "modest", "neat", "nimble", "noble", "patient", "placid", "plucky",
    "proud", "quick", "quiet", "ready", "serene", "sharp", "sleek", "smart", "spry", "steady", "sunny", "swift",
    "tidy", "vivid", "witty",
];

const PLANTS: [&str; 64] = [
    "acacia",
    "alder",
    "almond",
    "apple",
    "ash",
    "aster",
    "basil",
    "birch",
    "borage",
    "bramble",
    "briar",
    "broom",
    "cedar",
    "cherry",
    "chicory",
    "clover",
    "cosmos",
    "crocus",
    "dahlia",
    "daisy",
    "dill",
    "elder",
    "fennel",
    "fern",
    "flax",
    "gentian",
    "hawthorn",
    "hazel",
    "heather",
    "hyssop",
    "iris",
    "ivy",
    "jasmine",
    "juniper",
    "larch",
    "lavender",
    "lilac",
    "linden",
    "lotus",
    "lupin",
    "mallow",
    "maple",
    "melissa",
    "mint",
    "myrtle",
    "oak",
    "orchid",
    "pear",
    "phacelia",
    "plum",
    "poppy",
    "primrose",
    "quince",
    "rosemary",
    "rowan",
    "sage",
    "sorrel",
    "sunflower",
    "tansy",
    "thistle",
    "thyme",
    "tulip",
    "violet",
    "willow",
];

/// Generates a container name that is not in use.
pub(crate) fn pick(is_taken: impl Fn(&str) -> bool) -> String {
    let mut random = rand::rng();
    let mut word = |list: &[&'static str]| list.choose(&mut random).copied().unwrap_or_default();
    // If the first 8 random names are taken, append the attempt number so that a free name is
    // always found.
    let numbered = |(attempt, name): (u32, String)| if attempt < 8 { name } else { format!("{name}{attempt}") };
    let candidates = (0..).map(|attempt| numbered((attempt, format!("{}_{}", word(&ADJECTIVES), word(&PLANTS)))));
    candidates.into_iter().find(|name| !is_taken(name)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_available_for_any_number_of_containers() {
        let mut taken = BTreeSet::new();
        for _ in 0..2 * ADJECTIVES.len() * PLANTS.len() {
            let name = pick(|name| taken.contains(name));
            assert!(name.contains('_') && taken.insert(name));
        }
        assert_eq!(ADJECTIVES.iter().chain(&PLANTS).collect::<BTreeSet<_>>().len(), ADJECTIVES.len() + PLANTS.len());
    }
}
