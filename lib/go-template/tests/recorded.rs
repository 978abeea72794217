//! Compares this crate with the results of Docker's client, which `scripts/record-templates` has recorded.

use serde_json::Value;

#[test]
fn templates_give_the_same_text_as_in_docker() {
    let generated = std::env::var_os("SKEP_GENERATED_CASES").map(|path| std::fs::read_to_string(path).unwrap());
    let mut lines = generated.as_deref().unwrap_or(include_str!("recorded.jsonl")).lines();
    let data: Value = serde_json::from_str(lines.next().unwrap()).unwrap();
    assert!(lines.clone().count() > 100);

    let mut failures = Vec::new();
    for line in lines {
        let (template, want): (String, String) = serde_json::from_str(line).unwrap();
        let got = skep_go_template::render(&template, &data).map_err(|error| error.to_string());
        if got.as_ref() != Ok(&want) {
            failures.push(format!("{template:?}\n  got  {got:?}\n  want {want:?}"));
        }
    }
    assert!(failures.is_empty(), "{} differences:\n{}", failures.len(), failures.join("\n"));
}
