//! Checks both sides, opens the journal, and starts the import. After a restore of Roster, starts it again.

use std::sync::Arc;

use roster_client::Client;
use rustix::process::Signal;
use tokio::time::sleep;

use super::{Ids, Import, Options, RETRY_DELAY, Setup, is_temporary, unless_interrupted};
use crate::{
    cli::{
        failure::Failure,
        import::{
            exposure,
            journal::{Journal, Location},
            source::{Identity, Source},
            subject::{Subject, lineage},
            target::{Target, is_other_cluster},
        },
        session::Session,
        signals::Signals,
    },
    model::KeyRange,
    mount::Adapter,
};

pub(in crate::cli::import) async fn start(
    session: &mut Session,
    source: Arc<dyn Source>,
    mut options: Options,
) -> Result<(), Failure> {
    let mut target = open_target(&session.client, &*source, &options).await?;
    let identity = source.identify().await?;
    if identity.etcd_cluster_id == Some(target.cluster_id) {
        return Err(Failure::Usage(
            "the source is the Roster cluster itself: check the URL and --endpoints".into(),
        ));
    }
    if options.copy_back {
        check_mounts(&target, &*source, &options)?;
        let (_, ids) = name_import(&identity, &target, &options);
        source.check_permission(ids.mark).await?;
    }
    let mut signals = Signals::listen(&[Signal::INT, Signal::TERM])?;
    loop {
        let cluster_id = target.cluster_id;
        let setup = set_up(target, &identity, &options)?;
        let mut import = Import::new(Arc::clone(&source), setup, options.clone(), &mut session.output);
        match import.run(&mut signals).await {
            Err(failure) if is_other_cluster(&failure) => {}
            result => return result,
        }
        let (goes_on, mark) = (options.follow && !import.is_stopping, import.ids.mark);
        options.overwrite = import.copier.overwrite;
        drop(import);
        target = unless_interrupted(&mut signals, reopen_target(&session.client, &*source, &options)).await?;
        if lineage(target.cluster_id) != lineage(cluster_id) {
            let flag = options.copy_back.then(|| format!(" with --adopt-copies {mark}"));
            return Err(Failure::Other(format!(
                "a cluster that isn't from a backup has taken the place of Roster's: to copy into it, run the import \
                 again{}",
                flag.unwrap_or_default()
            )));
        }
        if !goes_on {
            return Err(Failure::Other(
                "Roster has been restored from a backup: run the import again".into(),
            ));
        }
    }
}

async fn open_target(client: &Client, source: &dyn Source, options: &Options) -> Result<Target, Failure> {
    let mut target = Target::open(client).await?;
    if source.has_credentials() && !options.drop_acls {
        exposure::require_closed(client).await?;
    }
    if source.has_history() && !options.dry_run {
        target.expect_etcd(options.compact).await?;
    }
    Ok(target)
}

async fn reopen_target(client: &Client, source: &dyn Source, options: &Options) -> Result<Target, Failure> {
    loop {
        match open_target(client, source, options).await {
            Err(failure) if options.follow && is_temporary(&failure) => sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
}

fn check_mounts(target: &Target, source: &dyn Source, options: &Options) -> Result<(), Failure> {
    let range = KeyRange::with_prefix(&options.prefix);
    let is_configured = |mount| target.mounts.configured(Adapter::Etcd).any(|other| other == mount);
    if source.has_history() && !range.mounts(&target.mounts).any(|(mount, _)| is_configured(mount)) {
        return Err(Failure::Usage(
            "--copy-back only copies instances, so it needs nodes with an etcd mount for the imported keys: \
             see docs/use/mounts.md"
                .into(),
        ));
    }
    Ok(())
}

fn name_import(identity: &Identity, target: &Target, options: &Options) -> (Subject, Ids) {
    let subject = Subject::new(&identity.name, &options.prefix, target.cluster_id);
    let namespace = options.namespace.as_deref().unwrap_or_default();
    let (of_cluster, lasting) = (
        subject.id_in(target.cluster_id, namespace),
        subject.lasting_id(namespace),
    );
    let ids = Ids {
        gap: of_cluster,
        mark: options.adopted_copies.unwrap_or(lasting),
        earlier_marks: vec![lasting, of_cluster],
    };
    (subject, ids)
}

fn set_up(target: Target, identity: &Identity, options: &Options) -> Result<Setup, Failure> {
    let (subject, mut ids) = name_import(identity, &target, options);
    let location = match &options.journal {
        Some(path) => Location::at(path.clone()),
        None => Location::by_default(&subject, &identity.urls)?,
    };
    let journal = Journal::open(location, subject.clone(), options.dry_run)?;
    let namespace = options.namespace.as_deref().unwrap_or_default();
    let earlier_clusters = journal.earlier_clusters().iter().rev();
    ids.earlier_marks
        .extend(earlier_clusters.map(|cluster_id| subject.id_in(*cluster_id, namespace)));
    Ok(Setup { target, journal, ids })
}
