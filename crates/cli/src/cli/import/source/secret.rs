//! The password or token for a source. A file is read again for each use, so that a secret can be rotated.

use std::{
    env,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use roster_api::input::text_file;

use crate::cli::failure::Failure;

/// Returns the value of an environment variable, unless it is empty.
pub(in crate::cli::import) fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

pub(super) struct Secret {
    file: Option<PathBuf>,
    last: Mutex<String>,
}

impl Secret {
    /// Reads the secret from `file`, or else from an environment variable.
    pub(super) fn find(file: Option<&Path>, variable_name: &str) -> Result<Option<Self>, Failure> {
        let Some(file) = file else {
            return Ok(variable(variable_name).map(Self::fixed));
        };
        // Omit the path, which may be the secret itself.
        let text = read(file).map_err(|error| {
            Failure::Usage(format!(
                "cannot read the file with the source's secret: {error}; to pass the secret itself, set {variable_name}"
            ))
        })?;
        Ok(Some(Self {
            // A pipe can only be read once.
            file: file.is_file().then(|| file.into()),
            last: Mutex::new(text),
        }))
    }

    fn fixed(text: String) -> Self {
        Self {
            file: None,
            last: Mutex::new(text),
        }
    }

    /// Returns the last value while the file is missing or empty, as it may be during its replacement.
    pub(super) fn current(&self) -> String {
        let mut last = self.last.lock();
        if let Some(Ok(text)) = self.file.as_deref().map(read)
            && !text.is_empty()
        {
            *last = text;
        }
        last.clone()
    }
}

fn read(file: &Path) -> std::io::Result<String> {
    Ok(text_file::read(file)?.trim_end_matches(['\r', '\n']).into())
}

pub(in crate::cli::import) struct Login {
    pub(super) user: String,
    pub(super) password: Secret,
}

impl Login {
    /// Parses `NAME[:PASSWORD]`.
    pub(super) fn parse(text: &str) -> Self {
        let (user, password) = text.split_once(':').unwrap_or((text, ""));
        Self {
            user: user.into(),
            password: Secret::fixed(password.into()),
        }
    }

    /// `user` is `NAME` or `NAME:PASSWORD`.
    pub(in crate::cli::import) fn find(
        user: Option<&str>,
        file: Option<&Path>,
        variable_name: &str,
    ) -> Result<Option<Self>, Failure> {
        let Some(user) = user else {
            let unused = Failure::Usage("--source-password-file needs --source-user".into());
            return file.map_or(Ok(None), |_| Err(unused));
        };
        match Secret::find(file, variable_name)? {
            Some(password) => Ok(Some(Self {
                user: user.into(),
                password,
            })),
            None if user.contains(':') => Ok(Some(Self::parse(user))),
            None => Err(Failure::Usage(format!(
                "--source-user needs a password: pass --source-password-file, or set {variable_name}"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn secret_follows_its_file_through_a_replacement() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("secret");
        fs::write(&file, "old\r\n").unwrap();
        let secret = Secret::find(Some(&file), "UNUSED").unwrap().unwrap();
        fs::remove_file(&file).unwrap();
        assert_eq!(secret.current(), "old");
        for (text, expected) in [("", "old"), ("new\n", "new")] {
            fs::write(&file, text).unwrap();
            assert_eq!(secret.current(), expected);
        }
    }
}
