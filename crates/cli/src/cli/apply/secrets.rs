//! Writes the secret of each new token to a private file.
//!
//! The secret is on disk before its token exists, as `NAME.token.new`, and gets its final name afterwards.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder},
    io::{self, Write as _},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use roster_api::v1;
use roster_client::Client;
use tempfile::NamedTempFile;

use super::object::{Change, Content, Id};
use crate::{cli::failure::Failure, model::SecretHash};

pub(super) struct Secrets(pub(super) Option<PathBuf>);

fn unfinished(path: &Path) -> PathBuf {
    path.with_extension("token.new")
}

fn cannot_write(path: &Path) -> impl FnOnce(io::Error) -> Failure {
    move |error| Failure::Other(format!("cannot write {}: {error}", path.display()))
}

impl Secrets {
    fn directory(&self, name: &str) -> Result<&Path, Failure> {
        let missing = || Failure::Usage(format!("the token {name} is new: add --secrets DIR for its secret"));
        self.0.as_deref().ok_or_else(missing)
    }

    fn path(&self, name: &str) -> Result<PathBuf, Failure> {
        Ok(self.directory(name)?.join(format!("{name}.token")))
    }

    /// Finishes the files of an interrupted run, and checks that those of the new tokens can be written.
    pub(super) async fn prepare(
        &self,
        client: &Client,
        objects: &BTreeMap<Id, Content>,
        changes: &[Change],
    ) -> Result<(), Failure> {
        for id in objects.keys() {
            let Id::Token(name) = id else { continue };
            if changes.iter().any(|it| it.id == *id && it.before.is_none()) {
                let (directory, path) = (self.directory(name)?, self.path(name)?);
                if path.exists() {
                    let message = format!("the token {name} is new, but {} exists: move it away", path.display());
                    return Err(Failure::Other(message));
                }
                let created = DirBuilder::new().recursive(true).mode(0o700).create(directory);
                (created.and_then(|()| NamedTempFile::new_in(directory))).map_err(cannot_write(&path))?;
            } else if let Ok(path) = self.path(name)
                && let Ok(secret) = fs::read_to_string(unfinished(&path))
                && is_secret_of(client, secret.trim(), name).await?
            {
                self.finish(name)?;
            }
        }
        Ok(())
    }

    pub(super) fn begin(&self, name: &str, secret: &str) -> Result<(), Failure> {
        let (directory, path) = (self.directory(name)?, unfinished(&self.path(name)?));
        let write = || {
            let mut file = NamedTempFile::new_in(directory)?;
            writeln!(file, "{secret}")?;
            file.persist(&path)?.sync_all()?;
            fs::File::open(directory)?.sync_all()
        };
        write().map_err(cannot_write(&path))
    }

    pub(super) fn finish(&self, name: &str) -> Result<PathBuf, Failure> {
        let path = self.path(name)?;
        fs::rename(unfinished(&path), &path).map_err(cannot_write(&path))?;
        Ok(path)
    }
}

async fn is_secret_of(client: &Client, secret: &str, name: &str) -> Result<bool, Failure> {
    let request = v1::LookUpTokensRequest {
        secret_hashes: vec![SecretHash::of(secret.as_bytes()).0.into()],
        in_use: false,
    };
    let mut tokens = client.look_up_tokens(request).await?.results.into_iter();
    Ok(tokens.any(|it| it.token.is_some_and(|token| token.name == name)))
}
