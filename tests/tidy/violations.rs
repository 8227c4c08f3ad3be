//! Tests for the tidy checks. Each test breaks one rule in an otherwise valid source tree and verifies that the
//! violation is reported.

use super::{SourceTree, check};

/// Adds one file to a small valid tree and returns the resulting violations.
fn violations_with(path: &str, text: &str) -> Vec<String> {
    let mut tree: SourceTree = [
        (
            "src/lib.rs",
            "//! Root.\npub mod model;\npub mod registry;\npub mod storage;\npub mod node;\npub mod wire;\n",
        ),
        ("src/model/mod.rs", "//! Nouns.\nmod id;\npub use id::Id;\n"),
        ("src/model/id.rs", "//! Ids.\npub struct Id;\n"),
        (
            "src/registry/mod.rs",
            "//! State.\nmod extra;\nuse crate::model::Id;\nuse std::time::Duration;\n",
        ),
        ("src/registry/extra.rs", "//! More.\nuse super::*;\n"),
        ("src/storage/mod.rs", "//! Bytes.\nuse rocksdb::DB;\n"),
        ("src/node/mod.rs", "//! Member.\nuse crate::model::Id;\n"),
        (
            "src/wire/mod.rs",
            "//! Messages.\nuse crate::{model::Id, registry as state};\n",
        ),
    ]
    .into_iter()
    .map(|(path, text)| (path.to_owned(), text.to_owned()))
    .collect();
    tree.insert(path.to_owned(), text.to_owned());
    check(&tree)
}

/// Adds a file, and expects exactly one violation that contains `expected`.
fn expect_violation(path: &str, text: &str, expected: &str) {
    let violations = violations_with(path, text);
    assert!(
        violations.len() == 1 && violations[0].contains(expected),
        "expected one violation with `{expected}`, got {violations:#?}"
    );
}

#[test]
fn valid_tree_has_no_violations() {
    assert_eq!(
        violations_with("src/registry/extra.rs", "//! More.\nuse super::*;\n"),
        Vec::<String>::new()
    );
}

#[test]
fn upward_import_is_reported_in_any_syntax() {
    for import in [
        "use crate::node::Node;",
        "use crate::{model::Id, node::{self, Node}};",
        "use super::super::node;",
        "fn f(n: &crate::node::Node) {}",
        "mod tests { use super::super::super::node::Node; }",
        "pub(crate) use crate::node as below;",
    ] {
        expect_violation(
            "src/registry/extra.rs",
            &format!("//! More.\n{import}\n"),
            "`registry` must not import `node`",
        );
    }
}

#[test]
fn banned_crate_or_item_is_reported() {
    let file = "src/registry/extra.rs";
    for (import, expected) in [
        ("use tokio::sync::mpsc;", "`registry` must not use `tokio`"),
        ("fn f() { tokio::spawn(g()); }", "`registry` must not use `tokio`"),
        (
            "use std::{fmt, time::{Duration, Instant}};",
            "`registry` must not use `std::time::Instant`",
        ),
        (
            "fn f() -> std::time::SystemTime { g() }",
            "`registry` must not use `std::time::SystemTime`",
        ),
        ("use std::time;", "`registry` must not use `std::time::Instant`"),
        ("use std::time::*;", "`registry` must not use `std::time::Instant`"),
    ] {
        expect_violation(file, &format!("//! More.\n{import}\n"), expected);
    }
    expect_violation(
        "src/node/mod.rs",
        "//! Member.\nuse tonic::Status;\n",
        "`node` must not use `tonic`",
    );
    expect_violation(
        "src/node/mod.rs",
        "//! Member.\nuse rocksdb::DB;\n",
        "`node` must not use `rocksdb`",
    );
    expect_violation(
        "src/storage/mod.rs",
        "//! Bytes.\nuse openraft::Vote;\n",
        "`storage` must not use `openraft`",
    );
}

#[test]
fn comments_and_literals_are_ignored() {
    let text = "//! More: crate::node, `todo!()`.\n/* use tokio; /* nested */ dbg!(1) */\nconst A: &str = \"crate::node todo!()\";\n\
                const B: &str = r#\"use tokio::\"x\";\"#;\nconst C: char = '\"';\nfn f<'a>(x: &'a str) -> &'a str { x }\n";
    assert_eq!(violations_with("src/registry/extra.rs", text), Vec::<String>::new());
}

#[test]
fn missing_module_doc_is_reported() {
    expect_violation(
        "src/registry/extra.rs",
        "// More.\nfn f() {}\n",
        "has no module doc (`//!`)",
    );
}

#[test]
fn undeclared_file_is_reported() {
    expect_violation(
        "src/registry/lost.rs",
        "//! Lost.\n",
        "src/registry/lost.rs: no `mod` declares this file",
    );
    expect_violation(
        "tests/steps/lost.rs",
        "//! Lost.\n",
        "tests/steps/lost.rs: no `mod` declares this file",
    );
}

#[test]
fn layer_without_rules_is_reported() {
    let mut tree = SourceTree::new();
    tree.insert("src/lib.rs".to_owned(), "//! Root.\npub mod legacy;\n".to_owned());
    tree.insert("src/legacy.rs".to_owned(), "//! Old things.\n".to_owned());
    let violations = check(&tree);
    assert!(
        violations.len() == 1 && violations[0].contains("layer `legacy` has no import rules"),
        "{violations:?}"
    );
}

#[test]
fn import_cycle_is_reported() {
    let violations = violations_with("src/registry/extra.rs", "//! More.\nuse crate::node;\n");
    assert!(
        !violations.iter().any(|line| line.contains("cycle")),
        "a one-way import must not be reported as a cycle: {violations:?}"
    );
    let violations = violations_with("src/model/id.rs", "//! Ids.\nuse crate::registry;\npub struct Id;\n");
    assert!(
        violations
            .iter()
            .any(|line| line.contains("cycle: model -> registry -> model")),
        "{violations:?}"
    );
}

#[test]
fn invalid_rust_never_makes_the_parser_panic() {
    let text = "use a::{r#type, b::{self, *}, #[cfg(x)] c as d, 'e, \"f\", ::g}; #![allow(x, reason = \"y\")] mod m { use super::n; }\n\
                fn f<'a>() -> impl A + use<'a> { b'\\''; r##\"x\"#\"##; /* /* */ */ todo!() } ] } use { use } :: use ::";
    for (end, _) in text.char_indices() {
        for begin in [0, end / 2] {
            let part = text.get(begin..end).unwrap_or_default();
            check(&SourceTree::from([("src/model/part.rs".to_owned(), part.to_owned())]));
        }
    }
}

#[test]
fn banned_words_in_comments_are_reported() {
    let file = "src/registry/extra.rs";
    expect_violation(file, "//! More.\n/// Whose lease.\nfn f() {}\n", "begins with `Whose`");
    expect_violation(
        file,
        "//! More.\n// A Crowd.\nfn f() {}\n",
        "`Crowd` isn't a standard term",
    );
    let good = "//! More.\n/// Returns the lease,\n/// Which is `planted`.\nfn f() {}\n";
    assert_eq!(violations_with(file, good), Vec::<String>::new());
}

/// Checks a crate with one layer, whose submodules have these names and contents.
fn violations_in(directory: &str, layer: &str, modules: &[(&str, &str)]) -> Vec<String> {
    let mut tree = SourceTree::from([(format!("{directory}/lib.rs"), format!("//! Root.\nmod {layer};"))]);
    let mut parent = "//! Layer.\n".to_owned();
    for (name, text) in modules {
        parent += &format!("mod {name};\npub use {name}::{};\n", name.to_uppercase());
        tree.insert(format!("{directory}/{layer}/{name}.rs"), format!("//! Part.\n{text}"));
    }
    tree.insert(format!("{directory}/{layer}/mod.rs"), parent);
    check(&tree)
}

#[test]
fn rules_apply_in_the_lower_crates() {
    for (layer, text, expected) in [
        (
            "registry",
            "use std::time::Instant;",
            "must not use `std::time::Instant`",
        ),
        (
            "registry",
            "use roster_runtime::throttle::Throttle;",
            "must not import `throttle`",
        ),
        ("watch", "fn log() { tracing::info!(\"ready\"); }", "needs `target:"),
        ("watch", "use tracing::info;", "needs `target:"),
    ] {
        let violations = violations_in("crates/core/src", layer, &[("a", text)]);
        assert!(
            violations.len() == 1 && violations[0].contains(expected),
            "{violations:?}"
        );
    }
}

#[test]
fn limits_must_not_import_handlers() {
    let violations = violations_in(
        "src",
        "service",
        &[("limits", "use super::v1::V1;"), ("v1", "use super::limits;")],
    );
    assert_eq!(
        violations,
        ["src/service/limits.rs:2: `service::limits` must not import `service::v1`"]
    );
}

#[test]
fn agent_layers_are_enforced() {
    for (file, import, expected) in [
        (
            "shared/context",
            "crate::agent::adapters::redis::Relay",
            "must not import `agent::adapters`",
        ),
        (
            "copy/view",
            "crate::agent::backend::Backend",
            "must not import `agent::backend`",
        ),
        (
            "adapters/dns/mod",
            "super::consul::Query",
            "must not import `agent::adapters::consul`",
        ),
        (
            "adapters/dns/mod",
            "crate::agent::consul::Query",
            "must not import `agent::consul`",
        ),
        (
            "adapters/dns/mod",
            "crate::agent::copy::view::View",
            "instead of `agent::copy`",
        ),
        (
            "adapters/dns/mod",
            "roster_client::Client",
            "instead of `roster_client::Client`",
        ),
        ("loose", "std::io", "`agent::loose` has no row"),
    ] {
        let path = format!("crates/agent/src/agent/{file}.rs");
        let violations = violations_with(&path, &format!("//! Part.\nuse {import};\n"));
        assert!(violations.iter().any(|line| line.contains(expected)), "{violations:?}");
    }
}

#[test]
fn cycle_may_have_three_files() {
    let check = |last| {
        let modules = [
            ("a", "use super::B;"),
            ("b", "use super::c::C;"),
            ("c", "use crate::node::D;"),
            ("d", last),
        ];
        violations_in("src", "node", &modules)
    };
    assert!(check("use super::B;").is_empty());
    assert!(check("use super::A;")[0].starts_with("4 files import each other"));
}
