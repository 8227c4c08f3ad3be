//! The key `portable`, with which a configuration file and the files next to it work wherever they are copied.

use std::{io, path::Path};

use super::Settings;

const SYSTEM_CONFIG_DIR: &str = "/etc";
const SYSTEM_DATA_DIR: &str = "/var/lib/roster";
const DATA_DIR: &str = "data";

impl Settings {
    /// Makes relative paths start at the directory of `file`, and chooses a data directory if there is none.
    pub(super) fn resolve_paths(&mut self, file: &Path) -> io::Result<()> {
        let directory = file.parent().unwrap_or(Path::new(""));
        if self.data_dir.is_none() {
            let location = Path::new(".").join(directory).canonicalize()?;
            let is_system = location.starts_with(SYSTEM_CONFIG_DIR);
            self.data_dir = Some(if is_system { SYSTEM_DATA_DIR } else { DATA_DIR }.into());
        }
        let own = [
            &mut self.data_dir,
            &mut self.restore,
            &mut self.tls,
            &mut self.client_tls,
            &mut self.client_ca,
        ];
        let remotes = self.remote.iter_mut().flatten();
        let of_remotes = remotes.flat_map(|remote| [&mut remote.ca, &mut remote.token_file]);
        for path in own.into_iter().chain(of_remotes).flatten() {
            *path = directory.join(&*path);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[cfg(target_os = "linux")]
    #[test]
    fn file_in_etc_uses_the_packages_data_directory() {
        let mut settings: Settings = toml::from_str("tls = 'roster-tls'\nrestore = '/backup'").unwrap();
        settings.resolve_paths(Path::new("/etc/roster.toml")).unwrap();
        let paths = [settings.data_dir, settings.tls, settings.restore].map(Option::unwrap);
        assert_eq!(paths, ["/var/lib/roster", "/etc/roster-tls", "/backup"].map(Path::new));
    }
}
