//! Finds the API server and the credentials as kubectl does.

use std::{env, error::Error as StdError, net::IpAddr, path::Path, time::Duration};

use http::Uri;
use hyper_util::client::proxy::matcher::Matcher;
use kube::{
    Client,
    client::ClientBuilder,
    config::{KubeConfigOptions, Kubeconfig},
};
use roster_api::input::text_file;
use tokio::task::spawn_blocking;
use tower::timeout::TimeoutLayer;

use super::{Config, Error};

/// The API server ends each watch after this time, and the client resumes it.
pub(super) const WATCH_SECONDS: u32 = 30;
/// A connection that stays silent for longer than a watch is broken.
const READ_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS as u64 + 3);
/// The limit for a response to begin, with any exec plugin. After 35 s, the watcher would start over without an error.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS as u64);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads the files, and runs any exec plugin. `kube` keeps most credentials for good, so only a new client renews them.
pub(super) async fn connect(config: Config) -> Result<Client, Error> {
    let result = new_client(&config).await;
    result.map_err(|error| Error::Kubeconfig(error.to_string()))
}

async fn new_client(config: &Config) -> Result<Client, Box<dyn StdError + Send + Sync>> {
    let options = KubeConfigOptions {
        context: config.context.clone(),
        ..KubeConfigOptions::default()
    };
    let files = match (&config.kubeconfig, env::var_os("KUBECONFIG")) {
        (Some(path), _) => vec![path.clone()],
        (None, Some(list)) => env::split_paths(&list).filter(|path| path.exists()).collect(),
        (None, None) => Vec::new(),
    };
    let mut settings = if !files.is_empty() {
        let mut files = files.iter().map(Kubeconfig::read_from);
        let merged = files.try_fold(Kubeconfig::default(), |merged, next| merged.merge(next?))?;
        kube::Config::from_custom_kubeconfig(merged, &options).await?
    } else if options.context.is_some() {
        kube::Config::from_kubeconfig(&options).await?
    } else {
        kube::Config::infer().await?
    };
    if let Some(path) = &settings.auth_info.token_file {
        let text = text_file::read(Path::new(path)).map_err(|error| format!("{path}: {error}"))?;
        // `kube` follows the file, but would send its line break.
        if text_file::trim_secret(&text) != text {
            settings.auth_info.token = Some(text_file::trim_secret(&text).into());
        }
    }
    settings.proxy_url = match settings.proxy_url.take() {
        Some(proxy) if is_from_environment(&proxy) && is_exempt(&settings.cluster_url) => None,
        Some(proxy) if proxy.scheme().is_none() => Some(format!("http://{proxy}").parse()?),
        proxy => proxy,
    };
    settings.connect_timeout = Some(CONNECT_TIMEOUT);
    settings.read_timeout = Some(READ_TIMEOUT);
    // The caller retries, and reports each failure.
    settings.default_retry = false;
    let builder = spawn_blocking(|| ClientBuilder::try_from(settings).map_err(Box::new)).await??;
    Ok(builder.with_layer(&TimeoutLayer::new(RESPONSE_TIMEOUT)).build())
}

fn is_from_environment(proxy: &Uri) -> bool {
    let mut values = ["HTTPS_PROXY", "https_proxy"].into_iter().flat_map(env::var);
    values.any(|value| value.parse().is_ok_and(|url: Uri| url == *proxy))
}

/// Unlike `kube`, kubectl also exempts loopback, and the subdomains of a name in `NO_PROXY`.
fn is_exempt(server: &Uri) -> bool {
    let host = server.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    let mut lists = ["NO_PROXY", "no_proxy"].into_iter().flat_map(env::var);
    let exempt = lists.find(|list| !list.is_empty()).unwrap_or_default();
    let matcher = Matcher::builder().all("http://proxy").no(exempt).build();
    is_loopback || matcher.intercept(server).is_none()
}
