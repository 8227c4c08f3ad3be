//! Text with placeholders, such as `{host}:{port}`, which can be rendered from a record and matched against a string.

use std::{borrow::Cow, fmt, time::UNIX_EPOCH};

use super::url;
use crate::model::{Instance, InstanceSpec};

/// A placeholder for a record field in a mount's templates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Placeholder {
    Namespace,
    Service,
    Id,
    Host,
    Port,
    Weight,
    Version,
    Zone,
    Tags,
    Metadata,
    Endpoints,
    Instance,
    Url,
    Updated,
    Now,
    /// The `{_}` placeholder, which matches any value and discards it.
    Ignored,
}

impl Placeholder {
    const NAMES: [(&str, Self); 16] = [
        ("namespace", Self::Namespace),
        ("service", Self::Service),
        ("id", Self::Id),
        ("host", Self::Host),
        ("port", Self::Port),
        ("weight", Self::Weight),
        ("version", Self::Version),
        ("zone", Self::Zone),
        ("tags", Self::Tags),
        ("metadata", Self::Metadata),
        ("endpoints", Self::Endpoints),
        ("instance", Self::Instance),
        ("url", Self::Url),
        ("updated", Self::Updated),
        ("now", Self::Now),
        ("_", Self::Ignored),
    ];

    fn parse(name: &str) -> Result<Self, String> {
        let found = Self::NAMES.iter().find(|(known, _)| *known == name);
        found.map(|(_, placeholder)| *placeholder).ok_or_else(|| {
            let names = Self::NAMES.map(|(name, _)| name).join(", ");
            format!("unknown placeholder {{{name}}}: expected one of {names}")
        })
    }

    pub(super) fn name(self) -> &'static str {
        let found = Self::NAMES.iter().find(|(_, placeholder)| *placeholder == self);
        found.expect("every placeholder has a name").0
    }

    /// Returns true if the value is a JSON array or object, which can't be part of a longer string.
    pub(super) fn is_structured(self) -> bool {
        matches!(self, Self::Tags | Self::Metadata | Self::Endpoints | Self::Instance)
    }

    fn may_be_empty(self) -> bool {
        matches!(self, Self::Version | Self::Zone | Self::Ignored)
    }

    /// Returns true if the byte can be part of this placeholder's value. Used only to find the end of the value; the
    /// value itself is validated later.
    fn accepts(self, byte: u8) -> bool {
        match self {
            Self::Port | Self::Weight => byte.is_ascii_digit(),
            Self::Namespace | Self::Service => byte != b':' && byte != b'/',
            _ => true,
        }
    }

    /// Returns the field as text. It is empty if the record lacks the field.
    pub(super) fn text(self, spec: &InstanceSpec, times: Timestamps) -> Cow<'_, str> {
        let port = spec.ports.first();
        match self {
            Self::Namespace => spec.key.namespace.as_str().into(),
            Self::Service => spec.key.service.as_str().into(),
            Self::Id => spec.key.id.as_str().into(),
            Self::Host => spec.host().into(),
            Self::Port => port.map(|port| port.number.to_string()).unwrap_or_default().into(),
            Self::Weight => spec.weight.to_string().into(),
            Self::Version => spec.version.as_str().into(),
            Self::Zone => spec.zone.as_str().into(),
            Self::Url => url::render(spec),
            Self::Updated => times.updated_s.to_string().into(),
            Self::Now => times.now_s.to_string().into(),
            Self::Tags | Self::Metadata | Self::Endpoints | Self::Instance | Self::Ignored => "".into(),
        }
    }
}

/// The values of `{updated}` and `{now}`, in Unix seconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Timestamps {
    pub(super) updated_s: u64,
    pub(super) now_s: u64,
}

impl Timestamps {
    pub(super) fn of(instance: &Instance) -> Self {
        Self {
            updated_s: instance.updated_at_ms / 1_000,
            now_s: UNIX_EPOCH.elapsed().unwrap_or_default().as_secs(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Literal(String),
    Field(Placeholder),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Template(Vec<Part>);

impl Template {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut pieces = text.split('{');
        let first = pieces.next().unwrap_or_default();
        let mut parts = Vec::from_iter((!first.is_empty()).then(|| Part::Literal(first.into())));
        for piece in pieces {
            let (name, literal) = piece
                .split_once('}')
                .ok_or_else(|| format!("unclosed {{ in {text:?}"))?;
            if matches!(parts.last(), Some(Part::Field(_))) {
                return Err(format!("placeholders in {text:?} must be separated by other text"));
            }
            parts.push(Part::Field(Placeholder::parse(name)?));
            parts.extend((!literal.is_empty()).then(|| Part::Literal(literal.into())));
        }
        let template = Self(parts);
        let structured = template.placeholders().find(|placeholder| placeholder.is_structured());
        match structured.filter(|_| template.as_placeholder().is_none()) {
            Some(placeholder) => Err(format!(
                "{{{}}} cannot be combined with other text in {text:?}",
                placeholder.name()
            )),
            None => Ok(template),
        }
    }

    pub(super) fn placeholders(&self) -> impl Iterator<Item = Placeholder> {
        self.0.iter().filter_map(|part| match part {
            Part::Field(placeholder) => Some(*placeholder),
            Part::Literal(_) => None,
        })
    }

    /// Returns the placeholder if the template consists of nothing else.
    pub(super) fn as_placeholder(&self) -> Option<Placeholder> {
        self.placeholders().next().filter(|_| self.0.len() == 1)
    }

    /// Returns the text if the template has no placeholders.
    pub(super) fn as_literal(&self) -> Option<&str> {
        self.placeholders().next().is_none().then(|| self.prefix())
    }

    /// Returns the text before the first placeholder.
    fn prefix(&self) -> &str {
        literal(self.0.first())
    }

    /// Returns the text after the last placeholder.
    fn suffix(&self) -> &str {
        literal(self.0.last())
    }

    pub(super) fn render(&self, spec: &InstanceSpec, times: Timestamps) -> String {
        let mut text = String::new();
        for (index, part) in self.0.iter().enumerate() {
            match part {
                Part::Literal(literal) => text.push_str(literal),
                Part::Field(Placeholder::Host)
                    if spec.host().contains(':') && literal(self.0.get(index + 1)) == ":" =>
                {
                    text.extend(["[", spec.host(), "]"]);
                }
                Part::Field(placeholder) => text.push_str(&placeholder.text(spec, times)),
            }
        }
        text
    }

    /// Returns the value of each placeholder, or `None` if the text doesn't match. Placeholders match greedily, from
    /// left to right. The running time is linear in the length of the text.
    pub(super) fn capture<'a>(&self, text: &'a str) -> Option<Vec<(Placeholder, &'a str)>> {
        let (bytes, width) = (text.as_bytes(), text.len() + 1);
        // `fits[index * width + start]` is true if the template parts `self.0[index..]` match `text[start..]`.
        let mut fits = vec![false; (self.0.len() + 1) * width];
        fits[self.0.len() * width + text.len()] = true;
        for (index, part) in self.0.iter().enumerate().rev() {
            let (row, next) = fits[index * width..].split_at_mut(width);
            let mut fits_unless_empty = false;
            for start in (0..width).rev() {
                row[start] = match part {
                    Part::Literal(literal) => {
                        bytes[start..].starts_with(literal.as_bytes()) && next[start + literal.len()]
                    }
                    Part::Field(placeholder) => {
                        fits_unless_empty = bytes.get(start).is_some_and(|byte| placeholder.accepts(*byte))
                            && (fits_unless_empty || next[start + 1]);
                        fits_unless_empty || (placeholder.may_be_empty() && next[start])
                    }
                };
            }
        }
        fits[0].then_some(())?;
        let (mut start, mut captures) = (0, Vec::new());
        for (part, next) in self.0.iter().zip(fits.chunks(width).skip(1)) {
            match part {
                Part::Literal(literal) => start += literal.len(),
                Part::Field(placeholder) => {
                    let accepted = bytes[start..].iter().take_while(|byte| placeholder.accepts(**byte));
                    let end = (start..=start + accepted.count()).rfind(|end| next[*end])?;
                    let value = text.get(start..end)?;
                    let bracketed = value.strip_prefix('[').and_then(|value| value.strip_suffix(']'));
                    let host = bracketed.filter(|_| *placeholder == Placeholder::Host);
                    captures.push((*placeholder, host.unwrap_or(value)));
                    start = end;
                }
            }
        }
        Some(captures)
    }

    /// Returns true if a string that starts with `text` might match this template. False positives are possible.
    pub(super) fn may_start_with(&self, text: &str) -> bool {
        self.prefix().starts_with(text) || (self.as_literal().is_none() && text.starts_with(self.prefix()))
    }

    /// Returns true if every match of this template has fewer colons than any match of `other`.
    fn has_fewer_colons(&self, other: &Self) -> bool {
        let colons = |template: &Self| {
            template
                .0
                .iter()
                .flat_map(|part| literal(Some(part)).matches(':'))
                .count()
        };
        self.placeholders().all(|placeholder| !placeholder.accepts(b':')) && colons(self) < colons(other)
    }

    /// Returns true if some string might match both templates. False positives are possible.
    pub(super) fn may_overlap(&self, other: &Self) -> bool {
        match (self.as_literal(), other.as_literal()) {
            (Some(text), _) => other.capture(text).is_some(),
            (_, Some(text)) => self.capture(text).is_some(),
            _ if self.has_fewer_colons(other) || other.has_fewer_colons(self) => false,
            _ => {
                let (suffix, other_suffix) = (self.suffix(), other.suffix());
                self.may_start_with(other.prefix())
                    && (suffix.ends_with(other_suffix) || other_suffix.ends_with(suffix))
            }
        }
    }
}

impl fmt::Display for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("\"")?;
        self.0.iter().try_for_each(|part| match part {
            Part::Literal(text) => f.write_str(text),
            Part::Field(placeholder) => write!(f, "{{{}}}", placeholder.name()),
        })?;
        f.write_str("\"")
    }
}

fn literal(part: Option<&Part>) -> &str {
    match part {
        Some(Part::Literal(text)) => text,
        Some(Part::Field(_)) | None => "",
    }
}
