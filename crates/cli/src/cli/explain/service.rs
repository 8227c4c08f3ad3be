//! `roster explain SERVICE`: the instances of a service, its recent events, and its watchers.

use std::time::SystemTime;

use roster_api::v1::{self, read_options::Consistency, selector::Scope, service_event::Kind};
use roster_client::{Client, Error};
use serde_json::{Value, json};
use tonic::Code;

use crate::{
    cli::{
        failure::Failure,
        history::describe_failure,
        instance::{self, format_service},
        rules,
        session::Session,
        suggest,
        table::{Table, age_or_dash, or_dash},
        timeline,
    },
    wire::json::Json,
};

#[derive(Default)]
struct Report {
    name: String,
    instances: Vec<v1::Instance>,
    /// The events, newest first.
    events: Vec<v1::ServiceEvent>,
    /// The rows of the timeline, newest first.
    rows: Vec<v1::TimelineRow>,
    failures: i32,
    lost: bool,
    /// Each watcher, with the name of its node.
    watchers: Vec<(String, v1::ServiceWatcher)>,
    has_all_watchers: bool,
    notes: Vec<String>,
}

pub(super) async fn run(session: &mut Session, client: &Client, service: &str, limit: usize) -> Result<(), Failure> {
    let namespace = session.namespace();
    let mut report = match Report::read(client, &namespace, service, Consistency::Linearizable).await {
        Err(error) if matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded) => {
            let mut report = Report::read(client, &namespace, service, Consistency::Stale).await?;
            report
                .notes
                .push("no quorum has answered, so later changes may be missing".into());
            report
        }
        result => result?,
    };
    if report.instances.is_empty() && report.events.is_empty() {
        report.notes.extend(suggest::for_service(session, service).await);
    }
    let service = service.into();
    report.add_watchers(
        client
            .list_watchers(v1::ListWatchersRequest { namespace, service })
            .await,
    );

    let (output, now) = (&mut session.output, SystemTime::now());
    if output.is_json() {
        return output.print_line(&report.to_json(limit, now).to_string());
    }
    output.print_line(&report.summary(now))?;
    for (title, lines) in [
        ("Instances", report.instance_lines(limit, output.is_wide(), now)),
        ("History", report.history_lines(limit, output.is_wide())),
        ("Watchers", report.watcher_lines()),
    ] {
        if !lines.is_empty() {
            output.print_line(&format!("\n{title}:"))?;
            output.print_lines(lines)?;
        }
    }
    output.flush()?;
    for note in &report.notes {
        output.print_note(note);
    }
    Ok(())
}

impl Report {
    async fn read(client: &Client, namespace: &str, service: &str, consistency: Consistency) -> Result<Self, Error> {
        let read = || v1::ReadOptions {
            consistency: consistency.into(),
            ..Default::default()
        };
        let mut report = Self {
            name: format_service(namespace, service),
            ..Default::default()
        };
        let request = v1::ExplainServiceRequest {
            namespace: namespace.into(),
            service: service.into(),
            read: Some(read()),
        };
        let response = client.explain_service(request).await?;
        (report.events, report.lost, report.failures) = (response.events, response.lost, response.failures);
        let key = v1::InstanceKey {
            namespace: namespace.into(),
            service: service.into(),
            id: String::new(),
        };
        match super::read_rows(client, &key, read()).await {
            Ok(rows) => report.rows = rows,
            Err(error) => report.add_error("the history is missing", error),
        }
        // A lost service has no instances, and a later read could contradict that.
        if !report.lost {
            let names = vec![service.into()];
            let request = v1::ListRequest {
                selector: Some(v1::Selector {
                    namespace: namespace.into(),
                    scope: Some(Scope::Services(v1::Services { names })),
                    ..Default::default()
                }),
                read: Some(read()),
                ..Default::default()
            };
            report.instances = client.list_all(request).await?.instances;
        }
        let rules = rules::of_service(client, namespace, service, Some(read())).await?;
        let steers = |rule: &&v1::Rule| report.instances.iter().any(|it| rules::steers(rule, it));
        report.notes.extend(rules.iter().filter(steers).map(rules::sentence));
        Ok(report)
    }

    fn add_error(&mut self, consequence: &str, error: Error) {
        self.notes
            .push(format!("{consequence}: {}", Failure::from(error).message()));
    }

    fn add_watchers(&mut self, result: Result<v1::ListWatchersResponse, Error>) {
        let nodes = match result {
            Ok(response) => response.nodes,
            Err(error) => return self.add_error("the watchers are missing", error),
        };
        self.has_all_watchers = nodes.iter().all(|it| it.error.is_empty() && it.omitted == 0);
        for v1::NodeWatchers {
            node,
            watchers,
            omitted,
            error,
        } in nodes
        {
            if !error.is_empty() {
                self.notes
                    .push(format!("the watchers on node {node} are missing: {error}"));
            }
            if omitted > 0 {
                self.notes.push(format!("node {node} has further watchers: {omitted}"));
            }
            self.watchers.extend(watchers.into_iter().map(|it| (node.clone(), it)));
        }
        self.watchers
            .sort_by_cached_key(|(_, it)| (!it.by_name, it.token.clone(), it.address.clone()));
    }

    fn summary(&self, now: SystemTime) -> String {
        let (name, count) = (&self.name, self.instances.len());
        if count > 0 {
            let is_serving = |it: &&v1::Instance| it.status() == v1::instance::Status::Up && instance::weight(it) > 0;
            let serving = self.instances.iter().filter(is_serving).count();
            let plural = if count == 1 { "" } else { "s" };
            let availability = if serving == 0 { " It is unavailable." } else { "" };
            let failures = match self.failures {
                0 => String::new(),
                failures => format!(" Failures and expiries in the last hour: {failures}."),
            };
            return format!("{name} has {count} instance{plural} ({serving} serving).{availability}{failures}");
        }
        let Some(event) = self.events.first() else {
            let history = if self.rows.is_empty() {
                ", and no known history"
            } else {
                ""
            };
            return format!("{name} has no instances{history}.");
        };
        let age = age_or_dash(event.time, now);
        match event.kind() {
            _ if self.lost => {
                let cause = describe_failure(event).unwrap_or_else(|| "expired".into());
                format!("{name} is lost: its last instance {cause} {age} ago.")
            }
            Kind::Dismissed => format!("{name} has no instances: it was lost, and was dismissed {age} ago."),
            _ if event.was_last => format!("{name} has no instances: the last one was removed {age} ago."),
            _ => format!("{name} has no instances."),
        }
    }

    fn instance_lines(&self, limit: usize, wide: bool, now: SystemTime) -> Vec<String> {
        if self.instances.is_empty() {
            return Vec::new();
        }
        let (shown, omitted) = self.instances.split_at(limit.min(self.instances.len()));
        let mut lines = instance::table(shown, false, wide, now).lines();
        if !omitted.is_empty() {
            lines.push("Further instances were omitted: `roster list` shows all.".into());
        }
        lines
    }

    fn history_lines(&self, limit: usize, wide: bool) -> Vec<String> {
        if self.rows.is_empty() {
            return Vec::new();
        }
        let mut lines = timeline::lines(&self.rows[..limit.min(self.rows.len())], wide);
        if self.rows.len() > limit {
            lines.push("Older changes were omitted: raise --limit to see them.".into());
        }
        lines
    }

    fn watcher_lines(&self) -> Vec<String> {
        if self.watchers.is_empty() {
            return vec![if self.has_all_watchers { "none" } else { "none known" }.into()];
        }
        Table::new(&self.watchers)
            .column("TOKEN", |(_, it)| or_dash(&it.token))
            .column("ADDRESS", |(_, it)| &it.address)
            .column("NODE", |(node, _)| node)
            .column("WATCHES", |(_, it)| it.watches)
            .column(
                "SELECTS",
                |(_, it)| if it.by_name { "by name" } else { "by prefix, or all" },
            )
            .lines()
    }

    fn to_json(&self, limit: usize, now: SystemTime) -> Value {
        let watchers = self.watchers.iter().map(|(node, watcher)| {
            let mut object = json!(Json::new(watcher));
            object["node"] = node.as_str().into();
            object
        });
        let actions = self.rows.iter().filter(|row| timeline::is_operator_action(row));
        json!({
            "summary": self.summary(now),
            "lost": self.lost,
            "instances": Vec::from_iter(self.instances.iter().map(Json::new)),
            "events": Vec::from_iter(self.events.iter().take(limit).map(Json::new)),
            "actions": Vec::from_iter(actions.take(limit).map(Json::new)),
            "history": Vec::from_iter(self.rows.iter().take(limit).map(Json::new)),
            "more": self.events.len().max(self.rows.len()) > limit,
            "watchers": Vec::from_iter(watchers),
            "notes": self.notes,
        })
    }
}
