//! Finds cycles among the modules of a crate. Reads tokens, so that it also sees the arguments of macros.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use syn::UseTree;

/// The segments of a path such as `crate::node::Node`. The path of the crate's root is empty.
type Segments = Vec<String>;
/// The siblings that each module uses.
type Graph = BTreeMap<Segments, BTreeSet<Segments>>;

/// The longest chain of imports that is followed. It ends loops such as `use time::time`.
const IMPORTS_MAX: usize = 8;

#[derive(Default)]
struct Module {
    /// The paths in `use` declarations, by the names that they introduce.
    imports: BTreeMap<String, Segments>,
    /// All paths that the module mentions.
    paths: Vec<Segments>,
}

#[derive(Default)]
struct Crate(BTreeMap<Segments, Module>);

/// Returns cycles such as `a -> b -> a` in the crate with the root file `root`.
pub(crate) fn cycles(root: &Path) -> Vec<String> {
    let mut modules = Crate::default();
    modules.scan(&[], root.parent().unwrap(), tokens_of(root));
    let graph = modules.graph();
    let mut cycles = Vec::new();
    let mut finished = BTreeSet::new();
    for module in graph.keys() {
        search(&graph, module, &mut Vec::new(), &mut finished, &mut cycles);
    }
    cycles
}

/// Searches depth first. `trail` has the modules that have led to `module`.
fn search<'a>(
    graph: &'a Graph,
    module: &'a Segments,
    trail: &mut Vec<&'a Segments>,
    finished: &mut BTreeSet<&'a Segments>,
    cycles: &mut Vec<String>,
) {
    if let Some(start) = trail.iter().position(|earlier| *earlier == module) {
        let names: Vec<String> = trail[start..].iter().chain([&module]).map(|path| path.join("::")).collect();
        cycles.push(names.join(" -> "));
    } else if !finished.contains(module) {
        trail.push(module);
        for used in graph.get(module).into_iter().flatten() {
            search(graph, used, trail, finished, cycles);
        }
        trail.pop();
        finished.insert(module);
    }
}

impl Crate {
    /// Records the paths in `tokens` for `module`, and scans the modules that it declares. Their files are in `dir`.
    fn scan(&mut self, module: &[String], dir: &Path, tokens: TokenStream) {
        self.0.entry(module.to_vec()).or_default();
        let tokens: Vec<TokenTree> = tokens.into_iter().collect();
        let mut rest = tokens.as_slice();
        while let [first, after @ ..] = rest {
            let own = self.0.get_mut(module).unwrap();
            rest = match (first, after) {
                (TokenTree::Group(group), _) if is_for_tests(group.stream()) => {
                    after.iter().position(ends_item).map_or(&[], |end| &after[end + 1..])
                }
                (TokenTree::Group(group), _) => {
                    self.scan(module, dir, group.stream());
                    after
                }
                (TokenTree::Ident(word), [TokenTree::Ident(name), body, after @ ..]) if word == "mod" => {
                    let name = name.to_string();
                    let body = match body {
                        TokenTree::Group(group) => group.stream(),
                        _ => tokens_of(&dir.join(format!("{name}.rs"))),
                    };
                    self.scan(&[module, std::slice::from_ref(&name)].concat(), &dir.join(&name), body);
                    after
                }
                (TokenTree::Ident(word), [TokenTree::Ident(_), ..]) if word == "use" => {
                    let end = after.iter().position(|token| is_punct(token, ';')).unwrap();
                    // The template of a macro need not be a valid path.
                    if let Ok(tree) = syn::parse2(after[..end].iter().cloned().collect()) {
                        own.add_imports(Vec::new(), &tree);
                    }
                    &after[end..]
                }
                (TokenTree::Ident(word), _) => {
                    let (path, after) = read_path(word.to_string(), after);
                    if path.len() > 1 {
                        own.paths.push(path);
                    }
                    after
                }
                _ => after,
            };
        }
    }

    fn graph(&self) -> Graph {
        let mut graph = Graph::new();
        for (user, module) in &self.0 {
            for used in module.paths.iter().map(|path| self.resolve(user.clone(), path, IMPORTS_MAX)) {
                // The two differ first where they are siblings. If they never do, one contains the other.
                if let Some(level) = user.iter().zip(&used).position(|(ours, theirs)| ours != theirs) {
                    graph.entry(user[..=level].to_vec()).or_default().insert(used[..=level].to_vec());
                }
            }
        }
        graph
    }

    /// Returns the module that defines the item at `path`, as seen from `module`. For an item of another crate, that is
    /// the module that imports it.
    fn resolve(&self, mut module: Segments, path: &[String], imports_left: usize) -> Segments {
        for (index, name) in path.iter().enumerate() {
            let child = [module.as_slice(), std::slice::from_ref(name)].concat();
            match (name.as_str(), self.0[&module].imports.get(name)) {
                ("crate", _) => module.clear(),
                ("super", _) => drop(module.pop()),
                ("self", _) => {}
                _ if self.0.contains_key(&child) => module = child,
                (_, Some(import)) if imports_left > 0 => {
                    return self.resolve(module, &[import, &path[index + 1..]].concat(), imports_left - 1);
                }
                _ => break,
            }
        }
        module
    }
}

impl Module {
    fn add_imports(&mut self, mut path: Segments, tree: &UseTree) {
        let (last, alias) = match tree {
            UseTree::Path(prefix) => {
                path.push(prefix.ident.to_string());
                return self.add_imports(path, &prefix.tree);
            }
            UseTree::Group(group) => return group.items.iter().for_each(|tree| self.add_imports(path.clone(), tree)),
            UseTree::Glob(_) => return self.paths.push(path),
            UseTree::Name(name) => (&name.ident, None),
            UseTree::Rename(name) => (&name.ident, Some(name.rename.to_string())),
        };
        if last != "self" {
            path.push(last.to_string());
        }
        self.imports.insert(alias.unwrap_or_else(|| path.last().unwrap().clone()), path.clone());
        self.paths.push(path);
    }
}

/// Reads the segments that follow `first`. Also returns the tokens after them.
fn read_path(first: String, mut tokens: &[TokenTree]) -> (Segments, &[TokenTree]) {
    let mut path = vec![first];
    while let [left, right, TokenTree::Ident(name), after @ ..] = tokens
        && is_punct(left, ':')
        && is_punct(right, ':')
    {
        path.push(name.to_string());
        tokens = after;
    }
    (path, tokens)
}

/// Returns whether the tokens are an attribute that limits an item to tests.
fn is_for_tests(tokens: TokenStream) -> bool {
    let is_cfg = matches!(tokens.clone().into_iter().next(), Some(TokenTree::Ident(word)) if word == "cfg");
    is_cfg && {
        let text = tokens.to_string().replace(' ', "");
        text == "cfg(test)" || text.starts_with("cfg(all(test,")
    }
}

fn ends_item(token: &TokenTree) -> bool {
    is_punct(token, ';') || matches!(token, TokenTree::Group(group) if group.delimiter() == Delimiter::Brace)
}

fn is_punct(token: &TokenTree, wanted: char) -> bool {
    matches!(token, TokenTree::Punct(punct) if punct.as_char() == wanted)
}

/// Returns no tokens for a file that is elsewhere, such as generated code.
fn tokens_of(file: &Path) -> TokenStream {
    fs::read_to_string(file).unwrap_or_default().parse().unwrap()
}
