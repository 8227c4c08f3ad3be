//! Finds the file of a journal, and reads its first line.

use std::{
    env,
    fs::{self, File},
    io::{self, BufRead, BufReader, Read as _},
    path::{Path, PathBuf},
};

use crate::cli::{
    failure::Failure,
    import::{subject::Subject, verdict::digest},
};

const MAGIC: &str = "roster import journal 1: ";
const HEADER_MAX_BYTES: u64 = 1 << 20;

pub(in crate::cli::import) struct Location {
    pub(super) path: PathBuf,
    /// The journal to start from, if the cluster has been restored and has none of its own yet.
    pub(super) predecessor: Option<PathBuf>,
}

impl Location {
    pub(in crate::cli::import) fn at(path: PathBuf) -> Self {
        Self {
            path,
            predecessor: None,
        }
    }

    pub(in crate::cli::import) fn by_default(subject: &Subject, urls: &str) -> Result<Self, Failure> {
        let configured = env::var_os("XDG_STATE_HOME")
            .map(PathBuf::from)
            .filter(|it| it.is_absolute());
        let directory = configured.or_else(|| Some(env::home_dir()?.join(".local/state")));
        let directory = directory.ok_or_else(|| Failure::Usage("there is no home directory: pass --journal".into()))?;
        Ok(Self::within(&directory.join("roster"), subject, urls))
    }

    /// The file's name depends on the URLs, because names of clusters aren't unique.
    pub(super) fn within(directory: &Path, subject: &Subject, urls: &str) -> Self {
        let path_of = |subject: &Subject| {
            let hash = digest(&[subject.to_string().as_bytes(), urls.as_bytes()]);
            directory.join(format!("import-{hash:016x}"))
        };
        let path = path_of(subject);
        if path.exists() {
            return Self::at(path);
        }
        let is_related = |path: &PathBuf| {
            let header = File::open(path).and_then(|file| read_header(&mut BufReader::new(file)));
            matches!(header, Ok(Some(other)) if other.is_related_to(subject) && path_of(&other) == *path)
        };
        let files = fs::read_dir(directory).into_iter().flatten().flatten();
        let related = files.map(|it| it.path()).filter(|it| it.is_file()).filter(is_related);
        let predecessor = related.max_by_key(|it| it.metadata().and_then(|it| it.modified()).ok());
        Self { path, predecessor }
    }
}

pub(super) fn header(subject: &Subject) -> String {
    format!("{MAGIC}{subject}\n")
}

/// Returns `None` for an empty file.
pub(super) fn read_header(file: &mut impl BufRead) -> io::Result<Option<Subject>> {
    let mut line = Vec::new();
    if file.take(HEADER_MAX_BYTES).read_until(b'\n', &mut line)? == 0 {
        return Ok(None);
    }
    let line = String::from_utf8_lossy(&line);
    let subject = line.strip_prefix(MAGIC).and_then(|it| Subject::parse(it.trim_end()));
    subject
        .map(Some)
        .ok_or_else(|| io::Error::other("it is another kind of file"))
}
