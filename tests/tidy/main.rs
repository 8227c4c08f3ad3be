//! Lints the source tree. Checks the allowed imports between layers, the crates and items that are banned in each
//! layer, and the conventions that apply to every file. A layer is a top-level module of `roster`, or of
//! one of the crates that it is made of.
//!
//! The checks treat the sources as text and only use the standard library, so they take about a second and always run.
//! [`check`] takes a map from path to file contents. [`source_tree_follows_the_rules`] runs it on the real tree, and
//! `violations.rs` runs it on small trees that each break one rule. The import rules are in `layers.rs`.

mod cycles;
mod descriptor;
mod layers;
mod reliability;
mod source;
mod submodules;
mod violations;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use layers::{LAYERS, LOG_TARGETS, MAIN_IMPORTS, PART_CRATES};
use source::{Source, UsedPath};

/// The contents of all Rust files, keyed by path relative to the repository root.
type SourceTree = BTreeMap<String, String>;

/// Returns all violations, one line each.
fn check(tree: &SourceTree) -> Vec<String> {
    let sources: BTreeMap<&str, Source> = tree
        .iter()
        .map(|(path, text)| (path.as_str(), Source::parse(text)))
        .collect();
    let mut violations = Vec::new();
    let mut edges: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (&path, source) in &sources {
        violations.extend(check_common_rules(path, &tree[path]));
        if let Some(file) = SourceFile::from_path(path) {
            violations.extend(check_imports(path, &file, source, &mut edges));
            violations.extend(submodules::check(path, &file.module, source));
            violations.extend(check_log_targets(path, &file, &tree[path]));
        }
    }
    violations.extend(undeclared_files(&sources));
    violations.extend(find_cycle(&edges));
    violations.extend(cycles::check(tree));
    // `use crate::a::{self, B}` produces the same violation twice.
    violations.dedup();
    violations
}

/// A file of the product, with its layer and that layer's rules.
struct SourceFile {
    layer: String,
    module: Vec<String>,
    imports: &'static [&'static str],
    banned: &'static [&'static str],
}

impl SourceFile {
    /// Looks up the layer of the file at `path`. Returns `None` for a `lib.rs`, which belongs to no layer, and for the
    /// files of other packages.
    fn from_path(path: &str) -> Option<Self> {
        let (package, mut module) = split_path(path)?;
        if package != "roster" && !PART_CRATES.contains(&package.as_str()) {
            return None;
        }
        // These two folders only group layers, which the crate's root re-exports.
        if package == "roster_runtime" && ["limits", "net"].contains(&module.first()?.as_str()) {
            module.remove(0);
        }
        let layer = module.first()?.clone();
        let (imports, banned): (&[&str], &[&str]) = match LAYERS.iter().find(|known| known.name == layer) {
            Some(known) => (known.imports, known.banned),
            None if layer == "bin" => (MAIN_IMPORTS, &["openraft", "rocksdb"]),
            None => (&[], &[]),
        };
        Some(Self {
            layer,
            module,
            imports,
            banned,
        })
    }
}

/// Returns the crate and the module path of a file in `src/` or `crates/*/src/`.
fn split_path(path: &str) -> Option<(String, Vec<String>)> {
    let (directory, file) = path.strip_suffix(".rs")?.split_once("src/")?;
    let package = match directory {
        "" => "roster".to_owned(),
        _ => format!("roster_{}", directory.strip_prefix("crates/")?.strip_suffix('/')?),
    };
    let mut module: Vec<String> = file.split('/').map(str::to_owned).collect();
    module.pop_if(|name| name == "mod" || name == "lib");
    Some((package, module))
}

/// Checks that the log calls outside `src/` name a target. The default target starts with the name of the crate, so a
/// filter such as `roster::raft=debug` wouldn't match it.
fn check_log_targets(path: &str, file: &SourceFile, text: &str) -> Vec<String> {
    let released = LOG_TARGETS.iter().find(|(layer, _)| *layer == file.layer);
    let name = released.map_or(file.layer.as_str(), |(_, name)| name);
    let target = format!("\"roster::{name}");
    let check = |(start, prefix): (usize, &str)| {
        let rest = &text[start + prefix.len()..];
        // An import of a macro has no target either, so it is reported, too.
        let first_argument = rest.split([',', ';']).next().unwrap_or_default();
        let has_target = first_argument.contains(&target) || first_argument.ends_with("target: \"audit\"");
        let is_log_call = !rest.starts_with(char::is_uppercase) && !rest.starts_with("subscriber::");
        let line = text[..=start].lines().count();
        (is_log_call && !has_target).then(|| format!("{path}:{line}: a log call needs `target: {target}…\"`"))
    };
    let calls = text.match_indices("tracing::").filter(|_| !path.starts_with("src/"));
    calls.filter_map(check).collect()
}

/// Checks the imports of one file, and adds them to `edges`.
fn check_imports(
    path: &str,
    file: &SourceFile,
    source: &Source,
    edges: &mut BTreeMap<String, BTreeSet<String>>,
) -> Vec<String> {
    let mut violations = Vec::new();
    if file.layer != "bin" && !LAYERS.iter().any(|known| known.name == file.layer) {
        violations.push(format!(
            "{path}: layer `{}` has no import rules (tests/tidy/layers.rs, ARCHITECTURE.md)",
            file.layer
        ));
    }
    for import in &source.uses {
        match import_target(&file.module, import) {
            ImportTarget::Layer(layer) if layer == file.layer => {}
            ImportTarget::Layer(layer) => {
                if !file.imports.contains(&layer.as_str()) {
                    violations.push(format!(
                        "{path}:{}: `{}` must not import `{layer}`",
                        import.line, file.layer
                    ));
                }
                edges.entry(file.layer.clone()).or_default().insert(layer);
            }
            ImportTarget::Root => violations.push(format!(
                "{path}:{}: imports the whole crate instead of a layer",
                import.line
            )),
            ImportTarget::External => {
                if let Some(banned) = file.banned.iter().find(|banned| matches_banned(&import.path, banned)) {
                    violations.push(format!(
                        "{path}:{}: `{}` must not use `{banned}`",
                        import.line, file.layer
                    ));
                }
            }
        }
    }
    violations
}

/// The target of an import.
enum ImportTarget {
    Layer(String),
    Root,
    External,
}

fn import_target(module: &[String], import: &UsedPath) -> ImportTarget {
    match absolute_path(module, import).as_deref() {
        None => ImportTarget::External,
        Some([] | ["*", ..]) => ImportTarget::Root,
        Some([layer, ..]) => ImportTarget::Layer((*layer).to_owned()),
    }
}

/// Resolves a path that starts with `crate`, `super` or the name of one of the product's crates.
fn absolute_path<'a>(module: &'a [String], import: &'a UsedPath) -> Option<Vec<&'a str>> {
    let first = import.path[0].as_str();
    let (mut resolved, rest): (Vec<&str>, &[String]) = match first {
        // Binaries refer to the library crate as `roster`.
        "crate" | "roster" => (Vec::new(), &import.path[1..]),
        "super" => {
            let super_count = import.path.iter().take_while(|segment| *segment == "super").count();
            let mut resolved: Vec<&str> = module
                .iter()
                .chain(&import.parent_modules)
                .map(String::as_str)
                .collect();
            resolved.truncate(resolved.len().saturating_sub(super_count));
            (resolved, &import.path[super_count..])
        }
        _ if PART_CRATES.contains(&first) => (Vec::new(), &import.path[1..]),
        _ => return None,
    };
    resolved.extend(rest.iter().map(String::as_str));
    Some(resolved)
}

/// Returns true if `path` refers to the banned item, anything inside it, or its parent module.
fn matches_banned(path: &[String], banned: &str) -> bool {
    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    let banned: Vec<&str> = banned.split("::").collect();
    let parent = &banned[..banned.len() - 1];
    let whole_module = path.strip_suffix(&["*"]).unwrap_or(&path);
    path.starts_with(&banned) || (!parent.is_empty() && whole_module == parent)
}

/// Checks the rules that apply to every file.
fn check_common_rules(path: &str, text: &str) -> Vec<String> {
    let mut violations = Vec::new();
    if !text.starts_with("//!") {
        violations.push(format!("{path}:1: has no module doc (`//!`)"));
    }
    violations.extend(check_comments(path, text));
    violations
}

/// Words that a doc comment must not begin with, because they start a fragment instead of a sentence.
const BANNED_FIRST_WORDS: [&str; 7] = ["Who", "Whoever", "What", "Which", "How", "Where", "Whose"];
/// Project-specific metaphors that comments must not use. See `docs/reference/glossary.md` for the standard terms.
const BANNED_TERMS: [&str; 12] = [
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

/// Checks comments for banned terms and for doc comments that start with a question word. Text between backticks is
/// skipped.
fn check_comments(path: &str, text: &str) -> Vec<String> {
    let mut violations = Vec::new();
    let mut previous = None;
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim_start();
        let marker = ["///", "//!"].into_iter().find(|marker| line.starts_with(marker));
        if let Some(marker) = marker.filter(|_| marker != previous)
            && let Some(first) = line[marker.len()..].split_whitespace().next()
            && BANNED_FIRST_WORDS.contains(&first)
        {
            violations.push(format!("{path}:{number}: a doc comment begins with `{first}`"));
        }
        previous = marker;
        let Some(comment) = line.strip_prefix("//") else {
            continue;
        };
        let prose = comment.split('`').step_by(2);
        let mut words = prose.flat_map(|part| part.split(|character: char| !character.is_alphabetic()));
        if let Some(word) = words.find(|word| BANNED_TERMS.contains(&word.to_lowercase().as_str())) {
            violations.push(format!(
                "{path}:{number}: `{word}` isn't a standard term (see docs/reference/glossary.md)"
            ));
        }
    }
    violations
}

/// Returns the files that are never compiled because no `mod` declares them.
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
                | ["tests", "faults" | "fuzz" | "harness", "lib.rs"]
                | ["tests", "faults", "examples", _]
                | ["tests", "libraries", _]
                | ["crates", _, "build.rs"]
                | ["crates", _, "src", "lib.rs"]
                | ["crates", _, "tests" | "examples", _]
                // The following crate roots belong to separate workspaces.
                | ["tests", "fuzz", "libfuzzer", "main.rs"]
                | ["tests", "blackbox", "judge", "main.rs"]
                | ["tests", "blackbox", "judge", "no-criterion", "lib.rs"]
                | ["benches", _, "src", "lib.rs" | "main.rs"]
                | ["benches", _, "benches", _]
        )
    };
    let mut reachable = BTreeSet::new();
    let mut pending: Vec<&str> = sources.keys().copied().filter(|path| is_root(path)).collect();
    while let Some(path) = pending.pop() {
        if !reachable.insert(path) {
            continue;
        }
        let stem = path.strip_suffix(".rs").unwrap_or(path);
        let (dir, name) = stem.rsplit_once('/').unwrap_or(("", stem));
        // Submodules of a crate root or `mod.rs` are in the same directory. Submodules of `foo.rs` are in `foo/`.
        let base = if is_root(path) || name == "mod" {
            dir.to_owned()
        } else {
            stem.to_owned()
        };
        for module in &source_of(sources, path).modules {
            let candidates = match &module.path_attribute {
                Some(path_attribute) => vec![join_path(dir, path_attribute)],
                None => {
                    let path = module
                        .parent_modules
                        .iter()
                        .chain([&module.name])
                        .fold(base.clone(), |path, part| format!("{path}/{part}"));
                    vec![format!("{path}.rs"), format!("{path}/mod.rs")]
                }
            };
            pending.extend(
                candidates
                    .iter()
                    .filter_map(|file| sources.get_key_value(file.as_str()))
                    .map(|(key, _)| *key),
            );
        }
    }
    let orphans = sources.keys().filter(|path| !reachable.contains(*path));
    orphans
        .map(|path| format!("{path}: no `mod` declares this file"))
        .collect()
}

/// Joins a directory and a relative path, which may begin with `..`.
fn join_path(dir: &str, path: &str) -> String {
    match (path.strip_prefix("../"), dir.rsplit_once('/')) {
        (Some(rest), Some((parent, _))) => join_path(parent, rest),
        _ => format!("{dir}/{path}"),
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
        visited: &mut BTreeSet<&'a str>,
    ) -> Option<String> {
        if let Some(start) = path.iter().position(|ancestor| *ancestor == layer) {
            return Some(format!("import cycle: {} -> {layer}", path[start..].join(" -> ")));
        }
        if visited.contains(layer) {
            return None;
        }
        path.push(layer);
        let cycle = edges
            .get(layer)
            .into_iter()
            .flatten()
            .find_map(|next| walk(next, edges, path, visited));
        path.pop();
        visited.insert(layer);
        cycle
    }
    let mut visited = BTreeSet::new();
    edges
        .keys()
        .find_map(|layer| walk(layer, edges, &mut Vec::new(), &mut visited))
}

/// Recursively adds all Rust files under `dir`, which is relative to the repository root.
fn add_files(tree: &mut SourceTree, repo_root: &Path, dir: &str) {
    let Ok(entries) = fs::read_dir(repo_root.join(dir)) else {
        return;
    };
    for entry in entries {
        let entry = entry.expect("the checkout is readable");
        let path = format!("{dir}/{}", entry.file_name().to_string_lossy());
        if entry.path().is_dir() {
            add_files(tree, repo_root, &path);
        } else if path.ends_with(".rs") && !dir.ends_with("/generated") {
            tree.insert(path, fs::read_to_string(entry.path()).expect("sources are UTF-8"));
        }
    }
}

#[test]
fn source_tree_follows_the_rules() {
    let repo_root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut tree = SourceTree::new();
    for dir in ["src", "crates", "tests", "examples", "benches"] {
        add_files(&mut tree, repo_root, dir);
    }
    tree.insert(
        "build.rs".to_owned(),
        fs::read_to_string(repo_root.join("build.rs")).expect("build.rs exists"),
    );
    assert!(tree.contains_key("src/lib.rs"), "source tree not found");
    let violations = check(&tree);
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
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
