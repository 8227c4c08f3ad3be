//! Verifies the structure of the source tree: which layer may import which, what a layer must never use, and the rules
//! for every file. A layer is a top-level module of `src/`.
//!
//! The test reads the tree as text, with the standard library only. It takes only a second and is never skipped.
//! [`check`] receives the tree as a map from path to text. [`source_tree_follows_the_rules`] checks the real tree. The tests in
//! `tidy/violations.rs` check a small tree with one violation of each rule. `tidy/plan.rs` contains the import rules.

mod descriptor;
mod plan;
mod reliability;
mod source;
mod violations;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use plan::{LAYERS, MAIN_IMPORTS};
use source::{Source, Use};

/// The texts of all Rust files, by their path from the checkout.
type Tree = BTreeMap<String, String>;

/// Returns all violations, one line each.
fn check(tree: &Tree) -> Vec<String> {
    let sources: BTreeMap<&str, Source> = tree
        .iter()
        .map(|(path, text)| (path.as_str(), Source::read(text)))
        .collect();
    let mut found = Vec::new();
    let mut edges: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (&path, source) in &sources {
        found.extend(check_every_file(path, &tree[path]));
        if let Some(file) = SourceFile::of(path) {
            found.extend(check_imports(path, &file, source, &mut edges));
        }
    }
    found.extend(undeclared_files(&sources));
    found.extend(find_cycle(&edges));
    // `use crate::a::{self, B}` must be reported once only.
    found.dedup();
    found
}

/// A file of `src/`, with its layer and that layer's rules.
struct SourceFile {
    layer: String,
    module: Vec<String>,
    imports: &'static [&'static str],
    never: &'static [&'static str],
}

impl SourceFile {
    /// Returns `None` for the crate's root, which declares all layers, and for files outside `src/`.
    fn of(path: &str) -> Option<Self> {
        let inside = path.strip_prefix("src/")?.strip_suffix(".rs")?;
        let mut module: Vec<String> = inside.split('/').map(str::to_owned).collect();
        if module == ["lib"] {
            return None;
        }
        if module.last().is_some_and(|name| name == "mod") {
            module.pop();
        }
        let layer = module.first()?.clone();
        let (imports, never): (&[&str], &[&str]) = match LAYERS.iter().find(|known| known.name == layer) {
            Some(known) => (known.imports, known.never),
            None if layer == "bin" => (MAIN_IMPORTS, &["openraft", "rocksdb"]),
            None => (&[], &[]),
        };
        Some(Self {
            layer,
            module,
            imports,
            never,
        })
    }
}

/// Checks the imports of one file, and adds them to `edges`.
fn check_imports(
    path: &str,
    file: &SourceFile,
    source: &Source,
    edges: &mut BTreeMap<String, BTreeSet<String>>,
) -> Vec<String> {
    let mut found = Vec::new();
    if file.layer != "bin" && !LAYERS.iter().any(|known| known.name == file.layer) {
        found.push(format!(
            "{path}: layer `{}` has no import rules (tests/tidy/plan.rs, ARCHITECTURE.md)",
            file.layer
        ));
    }
    for used in &source.uses {
        match target(&file.module, used) {
            Target::Layer(layer) if layer == file.layer => {}
            Target::Layer(layer) => {
                if !file.imports.contains(&layer.as_str()) {
                    found.push(format!(
                        "{path}:{}: `{}` must not import `{layer}`",
                        used.line, file.layer
                    ));
                }
                edges.entry(file.layer.clone()).or_default().insert(layer);
            }
            Target::Root => found.push(format!(
                "{path}:{}: imports the whole crate instead of a layer",
                used.line
            )),
            Target::Outside => {
                if let Some(banned) = file.never.iter().find(|banned| names(&used.path, banned)) {
                    found.push(format!(
                        "{path}:{}: `{}` must not use `{banned}`",
                        used.line, file.layer
                    ));
                }
            }
        }
    }
    found
}

/// The target of an import.
enum Target {
    Layer(String),
    Root,
    Outside,
}

fn target(module: &[String], used: &Use) -> Target {
    let first = used.path[0].as_str();
    let (mut at, rest): (Vec<&str>, &[String]) = match first {
        // A binary imports the library by its name.
        "crate" | "roster" => (Vec::new(), &used.path[1..]),
        "super" => {
            let ups = used.path.iter().take_while(|segment| *segment == "super").count();
            let mut at: Vec<&str> = module.iter().chain(&used.inside).map(String::as_str).collect();
            at.truncate(at.len().saturating_sub(ups));
            (at, &used.path[ups..])
        }
        _ => return Target::Outside,
    };
    at.extend(rest.iter().map(String::as_str));
    match at.first() {
        None | Some(&"*") => Target::Root,
        Some(layer) => Target::Layer((*layer).to_owned()),
    }
}

/// Returns whether a path uses something that is banned: the item itself, a part of it, or the whole module around it.
fn names(path: &[String], banned: &str) -> bool {
    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    let banned: Vec<&str> = banned.split("::").collect();
    let around = &banned[..banned.len() - 1];
    let whole_module = path.strip_suffix(&["*"]).unwrap_or(&path);
    path.starts_with(&banned) || (!around.is_empty() && whole_module == around)
}

/// Checks the rules that apply to every file.
fn check_every_file(path: &str, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    if !text.starts_with("//!") {
        found.push(format!("{path}:1: has no module doc (`//!`)"));
    }
    found.extend(check_comments(path, text));
    found
}

/// Words that a doc comment must not begin with, because they start a fragment instead of a sentence.
const FRAGMENT_STARTS: [&str; 7] = ["Who", "Whoever", "What", "Which", "How", "Where", "Whose"];
/// Metaphors that once stood for terms of the field, such as "watcher group" or "injected bug".
const PRIVATE_TERMS: [&str; 12] = [
    "crowd",
    "hurry",
    "introducer",
    "plant",
    "planted",
    "scar",
    "scars",
    "twin",
    "upstairs",
    "vigil",
    "virgin",
    "vouch",
];

/// Checks the language of the comments. Text between backticks isn't checked.
fn check_comments(path: &str, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut previous = None;
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim_start();
        let marker = ["///", "//!"].into_iter().find(|marker| line.starts_with(marker));
        if let Some(marker) = marker.filter(|_| marker != previous)
            && let Some(first) = line[marker.len()..].split_whitespace().next()
            && FRAGMENT_STARTS.contains(&first)
        {
            found.push(format!("{path}:{number}: a doc comment begins with `{first}`"));
        }
        previous = marker;
        let Some(comment) = line.strip_prefix("//") else {
            continue;
        };
        let prose = comment.split('`').step_by(2);
        let mut words = prose.flat_map(|part| part.split(|character: char| !character.is_alphabetic()));
        if let Some(word) = words.find(|word| PRIVATE_TERMS.contains(&word.to_lowercase().as_str())) {
            found.push(format!(
                "{path}:{number}: `{word}` isn't a term of the field (docs/glossary.md)"
            ));
        }
    }
    found
}

/// Returns the files that no `mod` declares. They look like code, but they are never compiled.
fn undeclared_files(sources: &BTreeMap<&str, Source>) -> Vec<String> {
    let is_root = |path: &str| {
        let parts: Vec<&str> = path.split('/').collect();
        matches!(
            parts.as_slice(),
            ["build.rs"]
                | ["src", "lib.rs" | "main.rs"]
                | ["src", "bin", _]
                | ["src", "bin", _, "main.rs"]
                | ["tests" | "examples" | "benches", _]
                | ["tests" | "examples" | "benches", _, "main.rs"]
                | ["tests", "faults", "faults.rs" | "server.rs" | "simulation.rs"]
                | ["crates", _, "build.rs"]
                | ["crates", _, "src", "lib.rs"]
                | ["crates", _, "tests", _]
                // These belong to separate workspaces.
                | ["tests", "fuzz", "lib.rs" | "libfuzzer.rs"]
                | ["benches", _, "src", "lib.rs" | "main.rs"]
                | ["benches", _, "benches", _]
        )
    };
    let mut reached = BTreeSet::new();
    let mut waiting: Vec<&str> = sources.keys().copied().filter(|path| is_root(path)).collect();
    while let Some(path) = waiting.pop() {
        if !reached.insert(path) {
            continue;
        }
        let stem = path.strip_suffix(".rs").unwrap_or(path);
        let (folder, name) = stem.rsplit_once('/').unwrap_or(("", stem));
        // A `mod.rs` or a root has its modules in the same folder, any other file in a folder with its name.
        let base = if is_root(path) || name == "mod" {
            folder.to_owned()
        } else {
            stem.to_owned()
        };
        for module in &source_of(sources, path).modules {
            let candidates = match &module.at {
                Some(at) => vec![resolve(folder, at)],
                None => {
                    let path = module
                        .inside
                        .iter()
                        .chain([&module.name])
                        .fold(base.clone(), |path, part| format!("{path}/{part}"));
                    vec![format!("{path}.rs"), format!("{path}/mod.rs")]
                }
            };
            waiting.extend(
                candidates
                    .iter()
                    .filter_map(|file| sources.get_key_value(file.as_str()))
                    .map(|(key, _)| *key),
            );
        }
    }
    let lost = sources.keys().filter(|path| !reached.contains(*path));
    lost.map(|path| format!("{path}: no `mod` declares this file"))
        .collect()
}

/// Joins a folder and a relative path, which may begin with `..`.
fn resolve(folder: &str, path: &str) -> String {
    match (path.strip_prefix("../"), folder.rsplit_once('/')) {
        (Some(rest), Some((parent, _))) => resolve(parent, rest),
        _ => format!("{folder}/{path}"),
    }
}

fn source_of<'a>(sources: &'a BTreeMap<&str, Source>, path: &str) -> &'a Source {
    sources.get(path).expect("the path is in the tree")
}

/// Returns an import cycle between layers, if there is one.
fn find_cycle(edges: &BTreeMap<String, BTreeSet<String>>) -> Option<String> {
    fn walk<'a>(
        layer: &'a str,
        edges: &'a BTreeMap<String, BTreeSet<String>>,
        path: &mut Vec<&'a str>,
        done: &mut BTreeSet<&'a str>,
    ) -> Option<String> {
        if let Some(start) = path.iter().position(|passed| *passed == layer) {
            return Some(format!("import cycle: {} -> {layer}", path[start..].join(" -> ")));
        }
        if done.contains(layer) {
            return None;
        }
        path.push(layer);
        let found = edges
            .get(layer)
            .into_iter()
            .flatten()
            .find_map(|next| walk(next, edges, path, done));
        path.pop();
        done.insert(layer);
        found
    }
    let mut done = BTreeSet::new();
    edges
        .keys()
        .find_map(|layer| walk(layer, edges, &mut Vec::new(), &mut done))
}

/// Adds all Rust files below a folder of the checkout.
fn add_files(tree: &mut Tree, checkout: &Path, folder: &str) {
    let Ok(entries) = fs::read_dir(checkout.join(folder)) else {
        return;
    };
    for entry in entries {
        let entry = entry.expect("the checkout is readable");
        let path = format!("{folder}/{}", entry.file_name().to_string_lossy());
        if entry.path().is_dir() {
            add_files(tree, checkout, &path);
        } else if path.ends_with(".rs") && !folder.ends_with("/generated") {
            tree.insert(path, fs::read_to_string(entry.path()).expect("sources are UTF-8"));
        }
    }
}

#[test]
fn source_tree_follows_the_rules() {
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut tree = Tree::new();
    for folder in ["src", "crates", "tests", "examples", "benches"] {
        add_files(&mut tree, checkout, folder);
    }
    tree.insert(
        "build.rs".to_owned(),
        fs::read_to_string(checkout.join("build.rs")).expect("build.rs exists"),
    );
    assert!(tree.contains_key("src/lib.rs"), "the tree was not found");
    let found = check(&tree);
    assert!(found.is_empty(), "\n{}\n", found.join("\n"));
}

#[test]
fn import_rules_have_no_cycle() {
    let edges: BTreeMap<String, BTreeSet<String>> = LAYERS
        .iter()
        .map(|layer| {
            (
                layer.name.to_owned(),
                layer.imports.iter().map(|&import| import.to_owned()).collect(),
            )
        })
        .collect();
    assert_eq!(find_cycle(&edges), None);
    for import in edges.values().flatten() {
        assert!(edges.contains_key(import), "`{import}` is imported, but has no rules");
    }
}
