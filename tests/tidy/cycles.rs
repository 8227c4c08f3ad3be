//! Finds groups of files in one crate that all import each other, directly or indirectly.
//!
//! An import counts towards the file that defines the item. Re-exports and tests don't count as imports.

use std::collections::{BTreeMap, BTreeSet};

use super::{SourceTree, source::Source, split_path};

const CYCLE_FILES_MAX: usize = 3;

/// A path that starts with the name of its crate.
type ItemPath = Vec<String>;

struct File<'a> {
    path: &'a str,
    imports: Vec<ItemPath>,
    exports: Vec<ItemPath>,
    text: &'a str,
}

type Files<'a> = BTreeMap<ItemPath, File<'a>>;

/// Returns a violation for each cycle with more than [`CYCLE_FILES_MAX`] files.
pub(crate) fn check(tree: &SourceTree) -> Vec<String> {
    let files: Files = tree.iter().filter_map(|(path, text)| parse(path, text)).collect();
    let imported = |file: &File| Vec::from_iter(file.imports.iter().filter_map(|item| defining_file(&files, item)));
    let edges: BTreeMap<_, _> = files.values().map(|file| (file.path, imported(file))).collect();
    let reachable: BTreeMap<_, _> = edges.keys().map(|path| (*path, reachable_from(&edges, path))).collect();
    let cycles: BTreeSet<Vec<&str>> = reachable
        .iter()
        .map(|(path, others)| {
            others
                .iter()
                .copied()
                .filter(|other| reachable[other].contains(path))
                .collect()
        })
        .collect();
    let large = cycles.into_iter().filter(|cycle| cycle.len() > CYCLE_FILES_MAX);
    large
        .map(|cycle| format!("{} files import each other: {}", cycle.len(), cycle.join(", ")))
        .collect()
}

fn parse<'a>(path: &'a str, text: &'a str) -> Option<(ItemPath, File<'a>)> {
    let (package, mut module) = split_path(path)?;
    module.insert(0, package);
    let source = Source::parse(text);
    let mut file = File {
        path,
        imports: Vec::new(),
        exports: Vec::new(),
        text,
    };
    for used in source.uses.iter().filter(|used| used.parent_modules.is_empty()) {
        let supers = used.path.iter().take_while(|name| *name == "super").count();
        let (base, rest) = match used.path[0].as_str() {
            "crate" => (&module[..1], &used.path[1..]),
            "self" => (&module[..], &used.path[1..]),
            "super" => (&module[..module.len() - supers], &used.path[supers..]),
            name if source.modules.iter().any(|child| child.name == name) => (&module[..], &used.path[..]),
            _ => continue,
        };
        let list = if used.is_export {
            &mut file.exports
        } else {
            &mut file.imports
        };
        list.push([base, rest].concat());
    }
    Some((module, file))
}

fn defining_file<'a>(files: &Files<'a>, item: &[String]) -> Option<&'a str> {
    let length = (1..=item.len()).rfind(|length| files.contains_key(&item[..*length]))?;
    let file = &files[&item[..length]];
    let Some(name) = item.get(length) else {
        return Some(file.path);
    };
    let defines = |module: &[String]| {
        let has = |file: &File, kind| file.text.contains(&format!("pub {kind} {name} "));
        files
            .get(module)
            .is_some_and(|file| ["struct", "enum", "type"].into_iter().any(|kind| has(file, kind)))
    };
    let origin = file.exports.iter().find(|export| match export.split_last() {
        Some((last, module)) if last == "*" => defines(module),
        Some((last, module)) => last == name && module != &item[..length],
        None => false,
    });
    origin.map_or(Some(file.path), |origin| defining_file(files, origin))
}

fn reachable_from<'a>(edges: &BTreeMap<&'a str, Vec<&'a str>>, start: &str) -> BTreeSet<&'a str> {
    let mut reached = BTreeSet::new();
    let mut pending = edges[start].clone();
    while let Some(path) = pending.pop() {
        if reached.insert(path) {
            pending.extend(&edges[path]);
        }
    }
    reached
}
