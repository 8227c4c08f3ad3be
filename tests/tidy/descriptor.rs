//! Compares the public and internal Protobuf descriptors with golden files to catch accidental breaking changes.
//!
//! `tests/golden/roster_v1.txt` lists the public API: every service, message, field (number, name, label, type, oneof),
//! enum value and reserved number. Comments, file names and declaration order are omitted, because clients don't depend
//! on them. `tests/golden/roster_internal_v1.txt` lists the messages that nodes write to disk and send to each other,
//! along with the format version (`wire::FORMAT`). To update the files:
//!
//! ```sh
//! UPDATE_GOLDEN=1 cargo test --workspace --test tidy descriptor          # accepts additions
//! UPDATE_GOLDEN=breaking cargo test --workspace --test tidy descriptor   # accepts any change
//! ```
//!
//! Additions to the internal messages also require bumping `wire::FORMAT`. Breaking changes are only acceptable before
//! a release.

use std::{collections::BTreeSet, env, fs, path::PathBuf};

use prost::Message as _;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet,
    ServiceDescriptorProto,
    field_descriptor_proto::{Label, Type},
};
use roster_core::wire::INTERNAL_DESCRIPTOR_SET;

const API_PACKAGE: &str = "roster.v1";
const INTERNAL_PACKAGE: &str = "roster.internal.v1";
const UPDATE_HINT: &str = "Rerun with UPDATE_GOLDEN=1 to accept additions, or UPDATE_GOLDEN=breaking for any change \
                   (see the top of tests/tidy/descriptor.rs).";

#[test]
fn api_matches_golden_file() {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden/roster_v1.txt");
    let actual = render_schema(roster_core::wire::DESCRIPTOR_SET, API_PACKAGE);
    let golden = fs::read_to_string(&path).unwrap_or_default();
    let difference = SchemaDiff::between(&golden, &actual);
    let update = env::var("UPDATE_GOLDEN").unwrap_or_default();
    if update == "breaking" || (update == "1" && difference.removed.is_empty()) {
        fs::write(&path, &actual).expect("golden file is writable");
        return;
    }
    assert!(
        difference.removed.is_empty(),
        "These API changes break clients:\n{}\n{UPDATE_HINT}",
        difference.text()
    );
    assert!(
        difference.added.is_empty(),
        "The golden file is missing these API additions:\n{}\n{UPDATE_HINT}",
        difference.text()
    );
    assert_eq!(actual, golden, "The golden file was edited by hand. {UPDATE_HINT}");
}

#[test]
fn internal_schema_matches_golden_file() {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden/roster_internal_v1.txt");
    let actual = format!("format {}\n{}", roster_core::wire::FORMAT, render_internal_schema());
    let golden = fs::read_to_string(&path).unwrap_or_default();
    let difference = SchemaDiff::between(&golden, &actual);
    let update = env::var("UPDATE_GOLDEN").unwrap_or_default();
    if update == "breaking" || (update == "1" && difference.is_compatible()) {
        fs::write(&path, &actual).expect("golden file is writable");
        return;
    }
    assert!(
        difference.is_compatible(),
        "Older nodes can't read these changes. Bump wire::FORMAT (only new Hello fields are exempt):\n{}",
        difference.text()
    );
    assert_eq!(
        actual, golden,
        "The golden file of the internal messages is out of date. {UPDATE_HINT}"
    );
}

#[test]
fn internal_additions_require_format_bump() {
    let before = "format 1\nmessage Entry.1 = x: int64\n";
    let compatible = |after: &str| SchemaDiff::between(before, after).is_compatible();
    assert!(!compatible(&format!("{before}message Entry.2 = y: bool\n")));
    assert!(compatible(&format!("{before}message HelloResponse.9 = y: bool\n")));
    assert!(compatible(
        "format 2\nmessage Entry.1 = x: int64\nmessage Entry.2 = y: bool\n"
    ));
    assert!(!compatible("format 2\nmessage Entry.1 = x: int32\n"));
}

#[test]
fn changed_field_counts_as_removed_and_added() {
    let before = "message A\nmessage A.1 = x: int64\nmessage A.2 = y: string\n";
    let changed = SchemaDiff::between(before, "message A\nmessage A.1 = x: int32\nmessage A.2 = y: string\n");
    assert_eq!((changed.removed.len(), changed.added.len()), (1, 1));
    let grown = SchemaDiff::between(before, &format!("{before}message A.3 = z: bool\n"));
    assert_eq!((grown.removed.len(), grown.added.len()), (0, 1));
    let shrunk = SchemaDiff::between(before, "message A\nmessage A.1 = x: int64\n");
    assert_eq!((shrunk.removed.len(), shrunk.added.len()), (1, 0));
}

#[test]
fn schema_diff_detects_breaking_changes() {
    let set = FileDescriptorSet::decode(roster_core::wire::DESCRIPTOR_SET).expect("valid descriptor set");
    let before = render_schema(roster_core::wire::DESCRIPTOR_SET, API_PACKAGE);
    let is_breaking = |change: fn(&mut FileDescriptorProto)| {
        let mut changed = set.clone();
        let file = changed
            .file
            .iter_mut()
            .find(|file| file.name().ends_with("writes.proto"));
        change(file.expect("writes.proto exists"));
        !SchemaDiff::between(&before, &render_schema(&changed.encode_to_vec(), API_PACKAGE))
            .removed
            .is_empty()
    };
    assert!(
        is_breaking(|file| file.message_type[0].field[0].number = Some(77)),
        "changed field number"
    );
    assert!(
        is_breaking(|file| file.message_type[0].field[0].name = Some("other".into())),
        "changed field name"
    );
    assert!(
        is_breaking(|file| file.message_type[0].field[0].set_label(Label::Repeated)),
        "changed label"
    );
    assert!(
        is_breaking(|file| file.message_type[0].field[1].oneof_index = None),
        "removed from a oneof"
    );
    assert!(
        is_breaking(|file| file.message_type[1].enum_type[0].value[1].number = Some(9)),
        "changed enum value"
    );
    assert!(is_breaking(|file| drop(file.message_type.pop())), "removed message");
    assert!(
        !is_breaking(|file| file.name = Some("roster/v1/else.proto".into())),
        "file names don't matter"
    );
}

#[test]
fn every_part_of_the_api_is_documented() {
    let proto = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("proto/roster/v1");
    let mut undocumented = Vec::new();
    for entry in fs::read_dir(proto).expect("proto/roster/v1 exists") {
        let path = entry.expect("readable directory entry").path();
        let text = fs::read_to_string(&path).expect("readable file");
        let mut documented = false;
        for (number, line) in text.lines().enumerate() {
            let line = line.trim();
            let starts_with_any = |words: &[&str]| words.iter().any(|word| line.starts_with(word));
            let is_exempt = line.is_empty()
                || line.starts_with('}')
                || starts_with_any(&["syntax ", "package ", "import ", "option ", "reserved "]);
            if line.starts_with("//") {
                documented = true;
            } else {
                if !is_exempt && !documented {
                    undocumented.push(format!("{}:{}: {line}", path.display(), number + 1));
                }
                documented = false;
            }
        }
    }
    assert!(
        undocumented.is_empty(),
        "undocumented API definitions:\n{}",
        undocumented.join("\n")
    );
}

struct SchemaDiff {
    removed: Vec<String>,
    added: Vec<String>,
}

impl SchemaDiff {
    fn between(before: &str, after: &str) -> Self {
        let lines = |text: &str| text.lines().map(str::to_owned).collect::<BTreeSet<_>>();
        let (before, after) = (lines(before), lines(after));
        Self {
            removed: before.difference(&after).cloned().collect(),
            added: after.difference(&before).cloned().collect(),
        }
    }

    /// Returns true if the change is safe for a rolling upgrade: nothing was removed, and any additions either come
    /// with a format bump or only affect the Hello messages.
    fn is_compatible(&self) -> bool {
        let is_format_line = |line: &&String| line.starts_with("format ");
        let new_format = self.added.iter().any(|line| is_format_line(&line));
        let is_hello_line = |line: &String| line.starts_with("message HelloRe");
        self.removed.iter().all(|line| is_format_line(&line)) && (new_format || self.added.iter().all(is_hello_line))
    }

    fn text(&self) -> String {
        let removed = self.removed.iter().map(|line| format!("- {line}\n"));
        removed
            .chain(self.added.iter().map(|line| format!("+ {line}\n")))
            .collect()
    }
}

/// Renders the schema of the internal messages, including the public API types that they embed.
fn render_internal_schema() -> String {
    let set = FileDescriptorSet::decode(INTERNAL_DESCRIPTOR_SET).expect("valid descriptor set");
    let messages = |package: &'static str| {
        let files = set.file.iter().filter(move |file| file.package() == package);
        files.flat_map(|file| &file.message_type)
    };
    let mut reachable: BTreeSet<&str> = BTreeSet::new();
    let mut pending: Vec<&DescriptorProto> = messages(INTERNAL_PACKAGE).collect();
    while let Some(message) = pending.pop() {
        for field in &message.field {
            let name = strip_package(field.type_name());
            if reachable.insert(name) {
                pending.extend(messages(API_PACKAGE).find(|message| message.name() == name));
            }
        }
    }
    let api_schema = render_schema(INTERNAL_DESCRIPTOR_SET, API_PACKAGE);
    let is_reachable = |line: &&str| match line.split_once(' ') {
        Some(("message", rest)) => reachable.contains(rest.split(['.', ' ']).next().unwrap_or_default()),
        Some(("enum", rest)) => reachable.contains(rest.split(':').next().unwrap_or_default()),
        _ => false,
    };
    let api_schema: String = api_schema
        .lines()
        .filter(is_reachable)
        .map(|line| format!("{API_PACKAGE} {line}\n"))
        .collect();
    render_schema(INTERNAL_DESCRIPTOR_SET, INTERNAL_PACKAGE) + &api_schema
}

/// Renders a package's schema as text, with one line for each definition that clients can depend on. The lines are
/// sorted, so moving a definition to another file doesn't affect the output.
fn render_schema(descriptor_set: &[u8], package: &str) -> String {
    let set = FileDescriptorSet::decode(descriptor_set).expect("valid descriptor set");
    let mut lines = BTreeSet::new();
    for file in set.file.iter().filter(|file| file.package() == package) {
        let options = file.options.clone().unwrap_or_default();
        lines.insert(format!("option go_package = {}", options.go_package()));
        lines.insert(format!("option java_package = {}", options.java_package()));
        lines.insert(format!(
            "option java_multiple_files = {}",
            options.java_multiple_files()
        ));
        lines.insert(format!("option csharp_namespace = {}", options.csharp_namespace()));
        lines.insert(format!("option ruby_package = {}", options.ruby_package()));
        file.service.iter().for_each(|service| add_service(&mut lines, service));
        file.message_type
            .iter()
            .for_each(|message| add_message(&mut lines, "", message));
        file.enum_type
            .iter()
            .for_each(|enum_type| add_enum(&mut lines, "", enum_type));
    }
    lines.into_iter().map(|line| line + "\n").collect()
}

fn add_service(lines: &mut BTreeSet<String>, service: &ServiceDescriptorProto) {
    for method in &service.method {
        let stream = |is_streaming: bool| if is_streaming { "stream " } else { "" };
        lines.insert(format!(
            "service {}: {}({}{}) returns ({}{})",
            service.name(),
            method.name(),
            stream(method.client_streaming()),
            strip_package(method.input_type()),
            stream(method.server_streaming()),
            strip_package(method.output_type()),
        ));
    }
}

fn add_message(lines: &mut BTreeSet<String>, prefix: &str, message: &DescriptorProto) {
    let name = format!("{prefix}{}", message.name());
    lines.insert(format!("message {name}"));
    for field in &message.field {
        lines.insert(format!(
            "message {name}.{:02} = {}",
            field.number(),
            field_text(message, field)
        ));
    }
    for range in &message.reserved_range {
        for number in range.start()..range.end() {
            lines.insert(format!("message {name}.{number:02} is reserved"));
        }
    }
    for nested in message.nested_type.iter().filter(|nested| !is_map_entry(nested)) {
        add_message(lines, &format!("{name}."), nested);
    }
    message
        .enum_type
        .iter()
        .for_each(|enum_type| add_enum(lines, &format!("{name}."), enum_type));
}

fn add_enum(lines: &mut BTreeSet<String>, prefix: &str, enum_type: &EnumDescriptorProto) {
    for value in &enum_type.value {
        lines.insert(format!(
            "enum {prefix}{}: {} = {}",
            enum_type.name(),
            value.number(),
            value.name()
        ));
    }
}

fn field_text(message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    let entry = message
        .nested_type
        .iter()
        .find(|nested| is_map_entry(nested) && field.type_name().ends_with(nested.name()));
    let oneof_index = field.oneof_index.and_then(|index| usize::try_from(index).ok());
    let oneof = oneof_index.and_then(|index| message.oneof_decl.get(index));
    let kind = match entry {
        Some(entry) => format!("map<{}, {}>", type_text(&entry.field[0]), type_text(&entry.field[1])),
        None if field.proto3_optional() => format!("optional {}", type_text(field)),
        None if field.label() == Label::Repeated => format!("repeated {}", type_text(field)),
        None => type_text(field),
    };
    match oneof {
        Some(oneof) if !field.proto3_optional() => format!("{}: {kind} in oneof {}", field.name(), oneof.name()),
        _ => format!("{}: {kind}", field.name()),
    }
}

fn type_text(field: &FieldDescriptorProto) -> String {
    match field.r#type() {
        Type::Message | Type::Enum => strip_package(field.type_name()).to_owned(),
        scalar => scalar.as_str_name().trim_start_matches("TYPE_").to_lowercase(),
    }
}

fn strip_package(type_name: &str) -> &str {
    type_name.strip_prefix(".roster.v1.").unwrap_or(type_name)
}

fn is_map_entry(message: &DescriptorProto) -> bool {
    message
        .options
        .as_ref()
        .is_some_and(prost_types::MessageOptions::map_entry)
}
