//! Reads an HCL file, by converting each definition to JSON.

mod syntax;

use serde_json::{Map, Value as Json};

use self::syntax::{Content, Item, Value, line_at};
use super::definitions::Definitions;

pub(super) fn parse(text: &str, definitions: &mut Definitions<'_>) -> Result<(), String> {
    for Item { name, value } in syntax::parse(text)? {
        let Some(kind) = definitions.classify(&name) else {
            note_settings(definitions, &name, &value);
            continue;
        };
        let values = match value.content {
            Content::List(values) => values,
            _ => vec![value],
        };
        for value in values {
            let added = to_json(&value).and_then(|definition| definitions.add(kind, &definition));
            let line = || line_at(text, value.offset);
            added.map_err(|reason| format!("{reason}, in the definition that starts at line {}", line()))?;
        }
    }
    Ok(())
}

fn note_settings(definitions: &mut Definitions<'_>, path: &str, value: &Value) {
    match &value.content {
        Content::Scalar(scalar) => definitions.security.note(path, scalar),
        Content::Word => {}
        Content::List(values) => values.iter().for_each(|it| note_settings(definitions, path, it)),
        Content::Object(items) => {
            for item in items {
                note_settings(definitions, &format!("{path}.{}", item.name), &item.value);
            }
        }
    }
}

fn to_json(value: &Value) -> Result<Json, String> {
    match &value.content {
        Content::Scalar(scalar) => Ok(scalar.clone()),
        Content::Word => Err("expected a string in quotes, a number, true, false, a list or an object".into()),
        Content::List(values) => values.iter().map(to_json).collect(),
        Content::Object(items) => object_to_json(items),
    }
}

fn object_to_json(items: &[Item]) -> Result<Json, String> {
    let mut members = Map::new();
    let is_check = |item: &&Item| {
        matches!(item.name.to_ascii_lowercase().as_str(), "check" | "checks")
            && matches!(item.value.content, Content::List(_) | Content::Object(_))
    };
    let (checks, others): (Vec<_>, Vec<_>) = items.iter().partition(is_check);
    let convert = |item: &Item| to_json(&item.value).map_err(|reason| format!("{}: {reason}", item.name));
    for item in others {
        if members.insert(item.name.clone(), convert(item)?).is_some() {
            return Err(format!("{}: is set twice", item.name));
        }
    }
    let mut list = Vec::new();
    for item in checks {
        match convert(item)? {
            Json::Array(elements) => list.extend(elements),
            check => list.push(check),
        }
    }
    members.extend((!list.is_empty()).then(|| ("checks".into(), list.into())));
    Ok(members.into())
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng as _, rngs::StdRng, seq::IndexedRandom as _};
    use serde_json::json;

    use super::*;

    fn read(text: &str) -> Result<Json, String> {
        object_to_json(&syntax::parse(text)?)
    }

    #[test]
    fn both_versions_of_the_syntax_are_read() {
        let cases = [
            (
                "acl = { tokens { agent = \"x\" } }",
                json!({"acl": {"tokens": {"agent": "x"}}}),
            ),
            (
                "a { \"b.c\" = 1, d = -2, e = 0x10 }",
                json!({"a": {"b.c": 1, "d": -2, "e": 16}}),
            ),
            (r#"a = 1e3, b = "\xc3\xa4""#, json!({"a": 1000, "b": "ä"})),
            ("a = { b: true, c = null }", json!({"a": {"b": true, "c": null}})),
            ("a \"b\" c { d = 1.5 }", json!({"a": {"b": {"c": {"d": 1.5}}}})),
            ("# 1\na = [1, /* 2 */ [],] // 3", json!({"a": [1, []]})),
            (
                r#"a = "\"\t\u00e4\x41\101 # ${f("b")}""#,
                json!({"a": "\"\tä\x41A # ${f(\"b\")}"}),
            ),
            (r#"a = "%{x} %%{x} $${x}""#, json!({"a": "%{x} %{x} ${x}"})),
            ("a = <<EOF\n b\\n\nEOF\nc = 1", json!({"a": " b\\n\n", "c": 1})),
            ("a = <<-EOF\r\n    b\r\n  c\r\n  EOF\r\n", json!({"a": "  b\r\nc\r\n"})),
            (
                "check { a = 1 }\nchecks = [{ a = 2 }]",
                json!({"checks": [{"a": 1}, {"a": 2}]}),
            ),
        ];
        for (text, expected) in cases {
            assert_eq!(read(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn errors_name_the_cause_and_the_line() {
        let nested = "a {".repeat(10_000);
        let labelled = "a ".repeat(10_000);
        let cases = [
            ("a = 1\nb \"secret\"\n", "expected = or {, at line 2"),
            ("a = \"secret\nb = 1", "the string has no end, at line 1"),
            ("a {\n  b = 1\n", "expected }, at line 3"),
            ("a = [1 2]", "expected a comma or ], at line 1"),
            ("a = 1 + 2\nb {}", "expected a name, at line 1"),
            ("a = 1 }", "unexpected }, at line 1"),
            ("a = \"\\q\"", "invalid escape sequence, at line 1"),
            ("a = <<EOF\nb\n", "the text after << has no end, at line 3"),
            ("a = 1\na = 2", "a: is set twice"),
            (&nested, "more than 32 levels are nested, at line 1"),
            (&labelled, "more than 32 levels are nested, at line 1"),
        ];
        for (text, expected) in cases {
            assert_eq!(read(text), Err(expected.into()), "{text:.40}");
        }
    }

    #[test]
    fn no_text_causes_a_panic() {
        let pieces = Vec::from_iter("a|ä|=|{|}|[|]|,|\"|\\|\\u|\\1|${|<<|<<-a\n|\n| |/*|*/|#|0x|-".split('|'));
        let mut random = StdRng::seed_from_u64(1);
        let mut text = |length| String::from_iter((0..length).map(|_| *pieces.choose(&mut random).unwrap()));
        let valid = (0..50_000).filter(|number| read(&format!("a={}", text(number % 10))).is_ok());
        assert!(valid.count() > 100);
    }
}
