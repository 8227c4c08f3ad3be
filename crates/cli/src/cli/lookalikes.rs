//! Warns of arguments that other tools would read as a list or as a file. Roster takes them literally.

use super::output::Output;

/// Warns of `--tag a,b` and `--meta a=1,b=2`.
pub(super) fn warn_of_lists<'a>(
    output: &mut Output,
    tags: impl IntoIterator<Item = &'a String>,
    metadata_values: impl IntoIterator<Item = &'a String>,
) {
    // A tag such as Traefik's `entrypoints=web,secure` is meant as one.
    let is_list = |tag: &&String| has_second_entry(tag) || tag.split('=').next().is_some_and(|name| name.contains(','));
    for tag in tags.into_iter().filter(is_list) {
        output.print_note(&format!("warning: {tag:?} is one tag; for several, repeat --tag"));
    }
    for value in metadata_values.into_iter().filter(|value| has_second_entry(value)) {
        output.print_note(&format!(
            "warning: {value:?} is one value; for several entries, repeat --meta"
        ));
    }
}

fn has_second_entry(value: &str) -> bool {
    value.split_once(',').is_some_and(|(_, rest)| rest.contains('='))
}

/// Warns of a value such as `@app.toml`.
pub(super) fn warn_of_file_name(output: &mut Output, value: &str) {
    if value.len() > 1 && value.starts_with('@') && !value.contains('\n') {
        output.print_note(&format!(
            "warning: the value is the text {value:?}; to store a file, pass it on standard input"
        ));
    }
}
