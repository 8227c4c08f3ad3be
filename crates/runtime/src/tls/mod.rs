//! The server side of TLS, as far as nodes and agents share it (docs/design/access.md).

mod chain;
pub mod handshake;
mod key_pair;
mod pem_file;
mod reload;
mod threads;

pub use self::{
    chain::{parse_each, path_expiry},
    key_pair::{CERTIFICATE_FILE, KEY_FILE, KeyPairFiles, ServerCredentials},
    pem_file::{PemFile, TlsError},
    reload::{EXPIRY_WARNING_PERIOD, ReloadSchedule},
};
