//! Reads an HCL file, by converting each definition to JSON.

use hcl_edit::{
    Span,
    expr::{Expression, ObjectKey},
    parser::parse_body,
    structure::{Block, Structure},
    template::Element,
};
use serde_json::{Map, Value as Json, json};

use super::definitions::Definitions;

pub(super) fn parse(text: &str, definitions: &mut Definitions<'_>) -> Result<(), String> {
    // The error's own text quotes the line, which may hold a secret.
    let body = parse_body(text).map_err(|error| format!("{}, at line {}", error.message(), error.location().line()))?;
    for structure in &body {
        let Some(kind) = definitions.classify(name_of(structure)) else {
            continue;
        };
        let mut add = |source: &dyn Span, definition: Result<Json, String>| {
            definition.and_then(|it| definitions.add(kind, &it)).map_err(|reason| {
                let before = text.bytes().take(source.span().unwrap_or_default().start);
                let line = before.filter(|byte| *byte == b'\n').count() + 1;
                format!("{reason}, in the definition that starts at line {line}")
            })
        };
        match structure {
            Structure::Block(block) => add(block, block_to_json(block))?,
            Structure::Attribute(attribute) => match &attribute.value {
                Expression::Array(items) => items.iter().try_for_each(|item| add(item, to_json(item)))?,
                value => add(value, to_json(value))?,
            },
        }
    }
    Ok(())
}

fn name_of(structure: &Structure) -> &str {
    match structure {
        Structure::Attribute(attribute) => attribute.key.as_str(),
        Structure::Block(block) => block.ident.as_str(),
    }
}

fn block_to_json(block: &Block) -> Result<Json, String> {
    let (mut members, mut checks) = (Map::new(), Vec::new());
    for structure in &block.body {
        let name = name_of(structure);
        let value = match structure {
            Structure::Attribute(attribute) => to_json(&attribute.value),
            Structure::Block(inner) => block_to_json(inner),
        };
        let is_check = matches!(name.to_ascii_lowercase().as_str(), "check" | "checks");
        match value.map_err(|reason| format!("{name}: {reason}"))? {
            Json::Array(items) if is_check => checks.extend(items),
            value @ Json::Object(_) if is_check => checks.push(value),
            _ if members.contains_key(name) => return Err(format!("{name}: is set twice")),
            value => drop(members.insert(name.into(), value)),
        }
    }
    if !checks.is_empty() {
        members.insert("checks".into(), checks.into());
    }
    let labels = block.labels.iter().rev();
    Ok(labels.fold(members.into(), |inner: Json, label| json!({ label.as_str(): inner })))
}

fn to_json(expression: &Expression) -> Result<Json, String> {
    Ok(match expression {
        Expression::Null(_) => Json::Null,
        Expression::Bool(flag) => (*flag.value()).into(),
        Expression::Number(number) => number.value().to_string().parse().map_err(|_| "invalid number")?,
        Expression::String(text) => text.as_str().into(),
        Expression::StringTemplate(template) => template_to_json(template.iter())?,
        Expression::HeredocTemplate(heredoc) => template_to_json(heredoc.template.iter())?,
        Expression::Array(items) => items.iter().map(to_json).collect::<Result<_, _>>()?,
        Expression::Object(object) => {
            let mut members = Map::new();
            for (key, value) in object {
                let name = match key {
                    ObjectKey::Ident(name) => name.as_str(),
                    ObjectKey::Expression(name) => name.as_str().ok_or("expected a name or a string as a key")?,
                };
                members.insert(name.into(), to_json(value.expr())?);
            }
            members.into()
        }
        _ => return Err("expected a string in quotes, a number, true, false, a list or an object".into()),
    })
}

/// Consul has no variables, and passes `${NAME}` on as it is, for example to a script.
fn template_to_json<'a>(elements: impl Iterator<Item = &'a Element>) -> Result<Json, String> {
    let pieces = elements.map(|element| match element {
        Element::Literal(text) => Ok(text.value().clone()),
        Element::Interpolation(interpolation) => Ok(format!("${{{}}}", interpolation.expr)),
        Element::Directive(_) => Err("write %{ as %%{"),
    });
    Ok(pieces.collect::<Result<String, _>>()?.into())
}
