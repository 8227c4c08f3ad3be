//! Reads the files, and checks all that needs no cluster.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use roster_api::{
    input::text_file,
    limits::{KEY_MAX_BYTES, VALUE_MAX_BYTES},
    v1,
};
use serde::Deserialize;

use super::object::{Content, Id};
use crate::{
    cli::{
        grants::Grants,
        settings,
        values::{parse_address, parse_instance_key, parse_port},
    },
    model::{Namespace, ServiceName, TokenName},
    wire::{config_file, instance::spec_from_proto},
};

const OBJECTS_MAX: usize = 10_000;
const BYTES_MAX: usize = 512 << 20;
const DIRECTORY_DEPTH_MAX: usize = 32;

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
struct File {
    name: Option<String>,
    settings: BTreeMap<String, List>,
    tokens: BTreeMap<String, Grants>,
    instances: BTreeMap<String, Instance>,
    splits: BTreeMap<String, BTreeMap<String, u32>>,
    keys: BTreeMap<String, Text>,
    key_directories: BTreeMap<String, PathBuf>,
}

#[derive(Deserialize)]
struct Text(#[serde(deserialize_with = "config_file::text")] String);

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string, a number, or an array of them")]
enum List {
    One(Text),
    Many(Vec<Text>),
}

impl List {
    fn into_texts(self) -> Vec<String> {
        match self {
            Self::One(Text(text)) => vec![text],
            Self::Many(texts) => texts.into_iter().map(|Text(text)| text).collect(),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Instance {
    address: String,
    #[serde(alias = "ports")]
    port: Option<List>,
    weight: Option<u32>,
    zone: String,
    region: String,
    version: String,
    #[serde(deserialize_with = "config_file::list")]
    tags: Vec<String>,
    #[serde(alias = "meta")]
    metadata: BTreeMap<String, Text>,
}

#[derive(Default)]
pub(super) struct Wanted {
    pub(super) name: Option<String>,
    pub(super) objects: BTreeMap<Id, Content>,
}

pub(super) fn read(paths: &[PathBuf]) -> Result<Wanted, String> {
    let mut reader = Reader::default();
    for path in paths {
        let mut files = vec![path.clone()];
        if path.is_dir() {
            files = visible_entries(path)?;
            files.retain(|it| it.extension().is_some_and(|it| it.eq_ignore_ascii_case("toml")));
        }
        if files.is_empty() {
            return Err(format!("{} has no *.toml files", path.display()));
        }
        for file in files {
            (reader.add_file(&file)).map_err(|reason| format!("{}: {reason}", file.display()))?;
        }
    }
    Ok(reader.wanted)
}

/// Leaves out the files of git and of editors.
fn visible_entries(directory: &Path) -> Result<Vec<PathBuf>, String> {
    let entries = fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let mut entries = entries.map_err(|error| format!("cannot read {}: {error}", directory.display()))?;
    entries.retain(|it| !matches!(it.file_name().as_encoded_bytes(), [b'.', ..] | [.., b'~']));
    entries.sort_by_key(fs::DirEntry::file_name);
    Ok(entries.iter().map(fs::DirEntry::path).collect())
}

#[derive(Default)]
struct Reader {
    wanted: Wanted,
    value_bytes: usize,
}

impl Reader {
    fn add_file(&mut self, path: &Path) -> Result<(), String> {
        let file: File = config_file::parse(&text_file::read(path).map_err(|error| error.to_string())?)?;
        if let Some(name) = file.name {
            ServiceName::parse(&name).map_err(|error| format!("`name` {error}"))?;
            if let Some(other) = self.wanted.name.replace(name.clone()).filter(|it| *it != name) {
                return Err(format!("its name is {name:?}, but that of another file is {other:?}"));
            }
        }
        for (name, value) in file.settings {
            let setting = settings::parse_one(&name, &value.into_texts().join(","))?;
            if settings::value_of(&setting, &name).is_none() {
                return Err(format!(
                    "the setting {name} can't be off: leave it out, and pass --prune"
                ));
            }
            self.add(Id::Setting(name), Content::Setting(setting.into()))?;
        }
        for (name, grants) in file.tokens {
            TokenName::parse(&name).map_err(|error| format!("the token's name {name:?} {error}"))?;
            let grants = Some(grants.to_proto()).filter(|it| !it.is_empty());
            let grants = grants.ok_or_else(|| format!("the token {name} has no grants"))?;
            self.add(Id::Token(name), Content::Token(grants))?;
        }
        for (name, instance) in file.instances {
            (self.add_instance(&name, instance)).map_err(|reason| format!("instance {name:?}: {reason}"))?;
        }
        for (name, shares) in file.splits {
            let (namespace, service) = name.split_once('/').unwrap_or(("default", &name));
            let valid = Namespace::parse(namespace).and(ServiceName::parse(service));
            valid.map_err(|error| format!("a name in the split {name:?} {error}"))?;
            self.add(Id::Split(namespace.into(), service.into()), Content::Split(shares))?;
        }
        for (key, Text(value)) in file.keys {
            self.add_key(key, value.into())?;
        }
        for (prefix, directory) in file.key_directories {
            let directory = path.with_file_name("").join(directory);
            self.add_directory(prefix.trim_end_matches('/'), &directory, 0)?;
        }
        Ok(())
    }

    fn add(&mut self, id: Id, content: Content) -> Result<(), String> {
        if self.wanted.objects.len() == OBJECTS_MAX {
            return Err(format!("the files describe more than {OBJECTS_MAX} objects"));
        }
        if self.wanted.objects.contains_key(&id) {
            return Err(format!("the {id} is described twice"));
        }
        self.wanted.objects.insert(id, content);
        Ok(())
    }

    fn add_instance(&mut self, name: &str, instance: Instance) -> Result<(), String> {
        let key = parse_instance_key(None, name, None).map_err(|failure| failure.message())?;
        if key.id.is_empty() {
            return Err("expected SERVICE/ID or NAMESPACE/SERVICE/ID".into());
        }
        let ports = instance.port.map(List::into_texts).unwrap_or_default();
        let Ok(address) = parse_address(&instance.address);
        let record = v1::Instance {
            key: Some(key),
            address,
            ports: ports.iter().map(|it| parse_port(it)).collect::<Result<_, _>>()?,
            weight: instance.weight,
            zone: instance.zone,
            region: instance.region,
            version: instance.version,
            tags: instance.tags,
            metadata: instance.metadata.into_iter().map(|(key, Text(it))| (key, it)).collect(),
            ..Default::default()
        };
        let spec = spec_from_proto(record).map_err(|errors| errors.to_string())?;
        let key = &spec.key;
        let id = Id::Instance(key.namespace.to_string(), key.service.to_string(), key.id.to_string());
        self.add(id, Content::Instance(spec.into()))
    }

    fn add_key(&mut self, key: String, value: Vec<u8>) -> Result<(), String> {
        self.value_bytes += value.len();
        if !(1..=KEY_MAX_BYTES).contains(&key.len()) {
            return Err(format!("a key must have 1 to {KEY_MAX_BYTES} bytes"));
        }
        if self.value_bytes > BYTES_MAX {
            return Err(format!("the values have more than {} MiB", BYTES_MAX >> 20));
        }
        self.add(Id::Key(key), Content::Key(value))
    }

    fn add_directory(&mut self, prefix: &str, directory: &Path, depth: usize) -> Result<(), String> {
        if depth > DIRECTORY_DEPTH_MAX {
            return Err(format!(
                "{} is more than {DIRECTORY_DEPTH_MAX} levels deep",
                directory.display()
            ));
        }
        for path in visible_entries(directory)? {
            let invalid = |reason: String| format!("cannot read {}: {reason}", path.display());
            let name = path.file_name().and_then(|it| it.to_str());
            let name = name.ok_or_else(|| invalid("its name is not UTF-8".into()))?;
            let key = if prefix.is_empty() {
                name.into()
            } else {
                format!("{prefix}/{name}")
            };
            let metadata = fs::metadata(&path).map_err(|error| invalid(error.to_string()))?;
            if metadata.is_dir() {
                self.add_directory(&key, &path, depth + 1)?;
            } else if metadata.is_file() && metadata.len() <= VALUE_MAX_BYTES as u64 {
                self.add_key(key, fs::read(&path).map_err(|error| invalid(error.to_string()))?)?;
            } else {
                return Err(invalid(format!("expected a file of at most {VALUE_MAX_BYTES} bytes")));
            }
        }
        Ok(())
    }
}
