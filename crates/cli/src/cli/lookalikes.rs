//! Refuses arguments that probably mean something else, because other tools read them as a list, a file or a pattern.
//!
//! Each refusal shows how to write both meanings. Callers skip the checks if `--literal` is set.

use super::failure::Failure;

/// Builds the refusal. `advice` tells how to write the probable meaning, and `literal` names the other one.
pub(super) fn refusal(input: &str, advice: &str, literal: &str) -> Failure {
    Failure::Usage(format!("ambiguous {input}: {advice}; for {literal}, add --literal"))
}

/// Returns true for `prod/web`, whose first part is more likely a namespace than a service. The namespaces of the cluster
/// don't count, or a new one could keep a program from starting.
pub(super) fn starts_with_environment(path: &str) -> bool {
    let first = path.split('/').next().unwrap_or_default().to_ascii_lowercase();
    matches!(
        first.as_str(),
        "default" | "dev" | "development" | "prod" | "production" | "qa" | "stage" | "staging"
    )
}

/// Refuses `--tag a,b`.
pub(super) fn check_tag(tag: &str) -> Result<(), Failure> {
    // A tag such as Traefik's `entrypoints=web,secure` is meant as one.
    let name = tag.split('=').next().unwrap_or_default();
    if has_second_entry(tag) || name.contains(',') {
        return Err(list_refusal("--tag", tag));
    }
    Ok(())
}

/// Refuses `--zone a,b` and the like.
pub(super) fn check_filter(flag: &str, value: &str) -> Result<(), Failure> {
    if value.contains(',') {
        return Err(list_refusal(flag, value));
    }
    Ok(())
}

/// Refuses `--meta a=1,b=2`.
pub(super) fn check_metadata(key: &str, value: &str) -> Result<(), Failure> {
    if has_second_entry(value) {
        return Err(list_refusal("--meta", &format!("{key}={value}")));
    }
    Ok(())
}

/// Refuses the filter `--meta build:42`, which is how a URL asks for a value.
pub(super) fn check_metadata_key(key: &str) -> Result<(), Failure> {
    let Some((name, value)) = key.split_once(':') else {
        return Ok(());
    };
    let advice = format!("to match a value, write --meta {}", quote(&format!("{name}={value}")));
    Err(refusal(
        &format!("--meta {}", quote(key)),
        &advice,
        "a key with a colon",
    ))
}

/// Refuses a value such as `@app.toml`.
pub(super) fn check_value(value: &str) -> Result<(), Failure> {
    match value.strip_prefix('@') {
        Some(file) if !file.is_empty() && !file.contains('\n') => {
            let advice = format!("to store the file, write `roster kv put KEY < {}`", quote(file));
            Err(refusal(&format!("value {}", quote(value)), &advice, "this text"))
        }
        _ => Ok(()),
    }
}

/// Refuses a prefix such as `config/*`.
pub(super) fn check_prefix(prefix: &[u8]) -> Result<(), Failure> {
    let text = String::from_utf8_lossy(prefix);
    let Some(start) = text.strip_suffix('*') else {
        return Ok(());
    };
    let advice = format!("a prefix has no wildcard, so write {}", quote(start));
    Err(refusal(
        &format!("prefix {}", quote(&text)),
        &advice,
        "keys with a star",
    ))
}

fn has_second_entry(value: &str) -> bool {
    value.split_once(',').is_some_and(|(_, rest)| rest.contains('='))
}

fn list_refusal(flag: &str, text: &str) -> Failure {
    let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
    let flags = Vec::from_iter(items.map(|item| format!("{flag} {}", quote(item))));
    let advice = format!("for several, write {}", flags.join(" "));
    refusal(&format!("{flag} {}", quote(text)), &advice, "one with a comma")
}

/// Quotes a word for the shell, if it needs that.
pub fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "+,-./:=@_".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.into();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}
