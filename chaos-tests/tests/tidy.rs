//! Checks rules for the repository's layout that clippy cannot check.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

mod tidy {
    pub(crate) mod modules;
}

/// The top-level directories with crates, from the highest layer to the lowest.
const LAYERS: [&str; 16] = [
    "scripts",
    "chaos-tests",
    "cli",
    "server",
    "manager",
    "worker",
    "raft-store",
    "overlay-net",
    "host",
    "volumes",
    "proxy",
    "scheduler",
    "pki",
    "model",
    "lib",
    "patches",
];
const LINES_MAX: usize = 1000;
const METHODS_MAX: usize = 60;
const FILE_LEN_MAX: u64 = 256 << 10;
const SCREEN_LINES: usize = 24;

/// Counts all kinds of dependencies, also those of tests.
#[test]
fn directories_only_use_those_below_them() {
    let is_package = |file: &PathBuf| file.ends_with("Cargo.toml") && file != Path::new("Cargo.toml");
    let manifests: Vec<PathBuf> = files_below(root()).into_iter().filter(is_package).collect();
    let layer = |manifest: &Path| {
        let position = LAYERS.iter().position(|layer| manifest.starts_with(layer));
        position.unwrap_or_else(|| panic!("add the directory of {manifest:?} to LAYERS"))
    };
    let mut layers = BTreeMap::new();
    for manifest in &manifests {
        let text = read(manifest);
        let name = text.lines().find_map(|line| line.strip_prefix("name = ")).unwrap();
        layers.insert(name.trim_matches('"').to_owned(), layer(manifest));
    }

    let mut upwards = Vec::new();
    for manifest in &manifests {
        for line in read(manifest).lines() {
            let key = line.split(['.', ' ']).next().unwrap();
            if layers.get(key).is_some_and(|&used| used < layer(manifest)) {
                upwards.push(format!("{} uses {key}", manifest.display()));
            }
        }
    }
    assert!(upwards.is_empty(), "move what these crates need to a lower layer: {upwards:#?}");
}

/// Modules with the same parent must not use each other in a cycle. What a module's descendants use or
/// define counts as its own. A module and its parent may use each other. Code for tests does not count.
#[test]
fn sibling_modules_form_no_cycle() {
    let mut cycles = Vec::new();
    for file in source_files().filter(|file| file.ends_with("lib.rs") || file.ends_with("main.rs")) {
        for cycle in tidy::modules::cycles(&root().join(&file)) {
            cycles.push(format!("{}: {cycle}", file.display()));
        }
    }
    assert!(cycles.is_empty(), "move the part that these modules share below them: {cycles:#?}");
}

#[test]
fn cycle_is_found_through_children_and_reexports() {
    let dir = tempfile::tempdir().unwrap();
    let cycles = |source: &str| {
        fs::write(dir.path().join("lib.rs"), source).unwrap();
        tidy::modules::cycles(&dir.path().join("lib.rs"))
    };
    let a = "pub use a::A; mod a { mod child { use crate::{b::{self, B}}; } }";
    assert_eq!(cycles(&format!("{a} mod b {{ fn f() {{ g!(super::A); }} }}")), ["a -> b -> a"]);
    assert!(cycles(&format!("{a} mod b {{ #[cfg(test)] mod tests {{ use crate::A; }} }}")).is_empty());
}

#[test]
fn source_files_are_not_too_long() {
    let lengths = source_files().map(|file| (read(&file).lines().count(), file));
    let too_long: Vec<_> = lengths.filter(|(lines, _)| *lines > LINES_MAX).collect();
    assert!(too_long.is_empty(), "split these files, which have more than {LINES_MAX} lines: {too_long:#?}");
}

/// Counts the functions in all inherent `impl` blocks of a type, in whichever file they are. Types of
/// the same name in one crate count as one.
#[test]
fn types_do_not_have_too_many_methods() {
    let mut counts = BTreeMap::new();
    for file in source_files() {
        let package = file.ancestors().find(|dir| root().join(dir).join("Cargo.toml").exists()).unwrap();
        let syntax = syn::parse_file(&read(&file)).unwrap_or_else(|error| panic!("cannot parse {file:?}: {error}"));
        for (name, methods) in inherent_impls(&syntax.items) {
            *counts.entry(format!("{}: {name}", package.display())).or_insert(0) += methods;
        }
    }
    counts.retain(|_, methods| *methods > METHODS_MAX);
    assert!(counts.is_empty(), "split these types, which have more than {METHODS_MAX} methods: {counts:#?}");
}

/// Returns the name of the type and the number of functions for each inherent `impl` block.
fn inherent_impls(items: &[syn::Item]) -> Vec<(String, usize)> {
    let mut impls = Vec::new();
    for item in items {
        match item {
            syn::Item::Mod(syn::ItemMod { content: Some((_, items)), .. }) => impls.extend(inherent_impls(items)),
            syn::Item::Impl(block) if block.trait_.is_none() => {
                let syn::Type::Path(own) = &*block.self_ty else { continue };
                let methods = block.items.iter().filter(|item| matches!(item, syn::ImplItem::Fn(_)));
                impls.push((own.path.segments.last().unwrap().ident.to_string(), methods.count()));
            }
            _ => {}
        }
    }
    impls
}

/// `%error` only logs the outermost message. The crates in `lib` only log errors of system calls.
#[test]
fn warnings_and_errors_are_logged_with_their_causes() {
    let omits_causes = |file: &PathBuf| {
        let source = read(file);
        let events = source.split("warn!(").skip(1).chain(source.split("error!(").skip(1));
        events.filter_map(|event| event.split('"').next()).any(|fields| fields.contains("%error"))
    };
    let files: Vec<_> = source_files().filter(|file| !file.starts_with("lib")).filter(omits_causes).collect();
    assert!(files.is_empty(), "log `error = with_causes(&error)` in {files:#?}");
}

#[test]
fn first_screen_of_the_readme_gives_both_commands_with_their_times() {
    let readme = read(Path::new("README.md"));
    for command in ["make demo ", "make test "] {
        let line = readme.lines().take(SCREEN_LINES).find(|line| line.starts_with(command));
        assert!(line.is_some_and(|line| line.contains(" minutes")), "{command}: {line:?}");
    }
}

/// Each version of a large file stays in the history for ever.
#[test]
fn files_are_small() {
    let is_large = |file: &PathBuf| fs::metadata(root().join(file)).unwrap().len() > FILE_LEN_MAX;
    let large: Vec<_> = files_below(root()).into_iter().filter(is_large).collect();
    assert!(large.is_empty(), "keep these files in target/, not in the repository: {large:#?}");
}

/// Detects fuzz inputs that are silently ignored because their target was moved or renamed.
#[test]
fn fuzz_directories_belong_to_fuzz_targets() {
    let expected: BTreeSet<PathBuf> = source_files().flat_map(|file| fuzz_directories(&file)).collect();
    // Git leaves empty directories behind, so only those that contain files count.
    let stale: BTreeSet<PathBuf> = files_below(root())
        .iter()
        .flat_map(|file| file.ancestors().skip(1))
        .filter(|dir| dir.parent().is_some_and(|parent| parent.ends_with("__fuzz__")) && !expected.contains(*dir))
        .map(Path::to_owned)
        .collect();
    assert!(stale.is_empty(), "no fuzz target uses {stale:#?}; the valid directories are {expected:#?}");
}

/// Returns the input directory of each fuzz target in `file`, named as in `scripts/fuzz`.
fn fuzz_directories(file: &Path) -> Vec<PathBuf> {
    let Some((_, module)) = file.to_str().unwrap().split_once("/src/") else { return Vec::new() };
    let module = module.trim_end_matches(".rs").replace('/', "__");
    let source = read(file);
    let targets = source.lines().filter_map(|line| line.strip_prefix("fn fuzz_")?.split_once("()"));
    targets.map(|(name, _)| file.with_file_name("__fuzz__").join(format!("{module}__{name}"))).collect()
}

fn source_files() -> impl Iterator<Item = PathBuf> {
    files_below(root()).into_iter().filter(|file| file.extension().is_some_and(|extension| extension == "rs"))
}

/// Lists files recursively, relative to the repository. Skips hidden and generated files.
fn files_below(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let (name, path) = (entry.file_name(), entry.path());
        if name.to_string_lossy().starts_with('.') || name == "generated" || path == root().join("target") {
            continue;
        }
        if entry.file_type().unwrap().is_dir() {
            files.extend(files_below(&path));
        } else {
            files.push(path.strip_prefix(root()).unwrap().to_owned());
        }
    }
    files
}

fn read(file: &Path) -> String {
    fs::read_to_string(root().join(file)).unwrap()
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// `make soak` has one step for each folder, so it would leave out any other test.
#[test]
fn system_tests_are_in_the_folder_of_a_subject() {
    let dir = Path::new("chaos-tests/tests/system");
    let is_outside = |file: &PathBuf| file.parent() == Some(dir) && read(file).contains("#[test]");
    let outside: Vec<_> = source_files().filter(is_outside).collect();
    assert!(outside.is_empty(), "move the tests of these files into a folder: {outside:#?}");
}

#[test]
fn each_guarantee_names_a_test_that_exists() {
    let page = read(Path::new("docs/guarantees.md"));
    let tests = Vec::from_iter(page.split('`').skip(1).step_by(2).filter_map(|code| code.rsplit_once("::")));
    assert!(tests.len() > 20);
    for (module, start) in tests {
        let file = format!("chaos-tests/tests/system/{}.rs", module.replace("::", "/"));
        let source = read(Path::new(&file));
        assert!(source.contains(&format!("#[test]\nfn {start}")), "there is no test {module}::{start}");
    }
}
