//! Runs the scripts in `golden/leases/`, which drive the state machine and the lease clocks of successive leaders in
//! simulated time. After every command, the invariants must hold and both replicas must agree. A script also fails if a
//! lease expires less than one TTL after an acknowledged renewal was sent.
//!
//! Set `UPDATE_GOLDENFILES=1` to regenerate the expected output, and review the diff before committing.

use std::{error::Error, fmt::Write as _, time::Duration};

use goldenscript::ArgumentConsumer;
use roster_core::{
    model::{Incarnation, LeaseId, LeaseMode, LeaseTime, Namespace, Scope, Selector, Ttl},
    registry::{
        Command, Deregister, DrainScope, Entry, ExpiryGuard, Outcome, Register, RegisterEffect, SettingsChange,
    },
};

use crate::support::invariants::assert_invariants;
use crate::support::{
    cluster::{Cluster, format_lease_time, format_seconds},
    key, spec,
};

type ScriptError = Box<dyn Error>;

/// The maximum number of instances that the `state` script command prints.
const PRINTED_INSTANCES_MAX: usize = 5;

#[derive(Default)]
struct ScriptRunner {
    cluster: Cluster,
}

fn parse_duration(text: &str) -> Result<Duration, ScriptError> {
    let split = text
        .find(|c: char| c.is_ascii_alphabetic())
        .ok_or("invalid duration: missing unit")?;
    let number: f64 = text[..split].parse()?;
    match &text[split..] {
        "s" => Ok(Duration::from_secs_f64(number)),
        "ms" => Ok(Duration::from_secs_f64(number / 1_000.0)),
        unit => Err(format!("invalid duration unit {unit:?}: expected s or ms").into()),
    }
}

fn next_argument<'a>(arguments: &mut ArgumentConsumer<'a>, description: &str) -> Result<&'a str, ScriptError> {
    let argument = arguments
        .next_pos()
        .ok_or_else(|| format!("missing argument: expected {description}"))?;
    Ok(argument.value.as_str())
}

fn parse_ttl(text: &str) -> Result<Ttl, ScriptError> {
    Ok(Ttl::from_ms(u64::try_from(parse_duration(text)?.as_millis())?)?)
}

impl ScriptRunner {
    fn parse_lease_mode(arguments: &mut ArgumentConsumer<'_>) -> Result<LeaseMode, ScriptError> {
        if let Some(lease_id) = arguments.lookup_parse("lease")? {
            let lease_id = LeaseId(lease_id);
            return Ok(LeaseMode::Shared { lease_id });
        }
        match arguments.lookup("ttl") {
            Some(argument) => Ok(LeaseMode::Dedicated {
                ttl: parse_ttl(&argument.value)?,
            }),
            None => Ok(LeaseMode::Permanent),
        }
    }

    /// Resolves a lease, given either its id or the name of an instance attached to it.
    fn resolve_lease(&self, text: &str) -> Result<LeaseId, ScriptError> {
        if let Ok(number) = text.parse() {
            return Ok(LeaseId(number));
        }
        let instance = self
            .cluster
            .registry
            .state()
            .instance(&key(text))
            .ok_or("no such instance")?;
        Ok(instance.lease_id().ok_or("the instance has no lease")?)
    }

    fn execute_write(&mut self, command: Command) -> String {
        let description = match self.cluster.run_command(command) {
            Ok(Outcome::Registered { instance, effect }) => {
                let effect = match effect {
                    RegisterEffect::Created => "created",
                    RegisterEffect::Changed => "changed",
                    RegisterEffect::Unchanged => "unchanged",
                    RegisterEffect::TookOver => "taken over",
                };
                let hold = instance
                    .lease
                    .map_or("permanent".into(), |(id, _)| format!("lease {id}"));
                format!("{} is registered: {effect}, {hold}", instance.key())
            }
            Ok(Outcome::Granted(lease)) => format!("lease {} is granted", lease.lease_id),
            Ok(Outcome::SettingsChanged(_)) => "the settings are changed".into(),
            Ok(other) => format!("{other:?}"),
            Err(rejection) => format!("rejected: {rejection}"),
        };
        format!("{} {description}", format_seconds(self.cluster.now))
    }

    fn format_state(&self) -> String {
        let state = self.cluster.registry.state();
        let mut text = String::new();
        let clock = format_lease_time(state.clock());
        let (instances, leases) = (state.instance_count(), state.lease_count());
        let _ = write!(
            text,
            "revision {}, lease time {clock}, instances {instances}, leases {leases}",
            state.revision()
        );
        let all = Selector {
            namespace: None,
            scope: Scope::All,
            serving: false,
            matches: Vec::new(),
        };
        for instance in state.select(&all, None).take(PRINTED_INSTANCES_MAX) {
            let lease = instance.lease_id().and_then(|id| state.lease(id));
            let hold = lease.map_or("permanent".into(), |lease| {
                format!("lease {}, {} left", lease.lease_id, format_seconds(lease.remaining))
            });
            let drained = if instance.marks.drained { ", drained" } else { "" };
            let kept = if instance.marks.kept { ", kept" } else { "" };
            let _ = write!(text, "\n  {}: {hold}{drained}{kept}", instance.key());
        }
        for drain in state.drains(&DrainScope::All, None) {
            if let Some(remaining) = drain.remaining {
                let _ = write!(
                    text,
                    "\n  {}: drain remembered for {}",
                    drain.key,
                    format_seconds(remaining)
                );
            }
        }
        if instances > PRINTED_INSTANCES_MAX {
            text.push_str("\n  …");
        }
        text
    }

    /// Reports the time from an instance's last renewal to its removal. Fails if that time exceeds the guaranteed upper
    /// bound.
    fn check_expiry(&self, name: &str) -> Result<String, ScriptError> {
        let expiry = self
            .cluster
            .expiries
            .get(&key(name))
            .ok_or("the instance still exists")?;
        let (delay, max_delay) = (expiry.delay(), expiry.max_delay());
        if delay > max_delay {
            return Err(format!(
                "expiry took {}, but the limit is {}",
                format_seconds(delay),
                format_seconds(max_delay)
            )
            .into());
        }
        Ok(format!(
            "removed {} after its last renewal was sent; the limit is {}: TTL {}, 1 s, {} unavailable, {} leader changes",
            format_seconds(delay),
            format_seconds(max_delay),
            format_seconds(expiry.last_renewal.ttl.as_duration()),
            format_seconds(expiry.last_renewal.downtime),
            expiry.last_renewal.leader_changes,
        ))
    }

    fn register_many(&mut self, count: usize, lease_mode: LeaseMode) {
        let register = |n: usize| {
            Command::Register(Register {
                instance: spec(key(&format!("many/i{n:06}"))),
                lease_mode,
                expected_mod_revision: None,
            })
        };
        let names: Vec<usize> = (0..count).collect();
        for names in names.chunks(1_000) {
            let stamp = self.cluster.registry.state().clock();
            self.cluster.inject_entry(Entry {
                stamp,
                wall_ms: 0,
                renewals: Vec::new(),
                requests: names.iter().map(|n| register(*n).into()).collect(),
            });
        }
    }

    /// Advances time until all overdue leases have expired, and reports the number of log entries used to expire them.
    fn expire_overdue_leases(&mut self) -> String {
        let (entries, started_at) = (self.cluster.applied_entry_count, self.cluster.now);
        self.cluster.max_expired_per_entry = 0;
        let before = self.cluster.registry.state().instance_count();
        while let Some(next) = self.cluster.registry.next_deadline() {
            if self.cluster.lease_clock_reading().is_none_or(|reading| next >= reading) {
                break;
            }
            self.cluster.advance_time(crate::support::cluster::TIME_STEP);
        }
        format!(
            "{} {} instances expired with {} entries, at most {} with one, within {}",
            format_seconds(self.cluster.now),
            before - self.cluster.registry.state().instance_count(),
            self.cluster.applied_entry_count - entries,
            self.cluster.max_expired_per_entry,
            format_seconds(self.cluster.now - started_at)
        )
    }

    /// Runs a write command and advances time until it is applied.
    fn parse_and_execute_write(
        &mut self,
        name: &str,
        arguments: &mut ArgumentConsumer<'_>,
    ) -> Result<String, ScriptError> {
        let command = match name {
            // Syntax: `register NAME [ttl=DURATION | lease=ID] [incarnation=N]`
            "register" => {
                let mut instance = spec(key(next_argument(arguments, "a name")?));
                instance.incarnation = Incarnation(arguments.lookup_parse("incarnation")?.unwrap_or(0));
                let lease_mode = Self::parse_lease_mode(arguments)?;
                Command::Register(Register {
                    instance,
                    lease_mode,
                    expected_mod_revision: None,
                })
            }
            "deregister" => {
                let key = key(next_argument(arguments, "a name")?);
                let incarnation = Incarnation(arguments.lookup_parse("incarnation")?.unwrap_or(0));
                Command::Deregister(Deregister {
                    key,
                    expected_mod_revision: None,
                    incarnation,
                    lease_id: None,
                    failure: None,
                })
            }
            "grant" => {
                let ttl = parse_ttl(next_argument(arguments, "a TTL")?)?;
                Command::GrantLease { lease_id: None, ttl }
            }
            "revoke" => Command::RevokeLease {
                lease_id: self.resolve_lease(next_argument(arguments, "a lease or an instance")?)?,
            },
            "drain" => Command::Drain(key(next_argument(arguments, "a name")?)),
            "undrain" => Command::Undrain(key(next_argument(arguments, "a name")?)),
            // Sets the expiry guard of the default namespace. Syntax: `guard PERCENT DURATION`, or `guard off`
            "guard" => {
                let guard = match next_argument(arguments, "a percentage or off")? {
                    "off" => None,
                    percent => Some(ExpiryGuard {
                        max_percent: percent.parse()?,
                        keep_for: parse_ttl(next_argument(arguments, "a duration")?)?,
                    }),
                };
                Command::ChangeSettings(SettingsChange {
                    expiry_guards: [((Namespace::default(), None), guard)].into(),
                    ..SettingsChange::default()
                })
            }
            name => return Err(format!("unknown command {name:?}").into()),
        };
        Ok(self.execute_write(command))
    }

    fn execute(&mut self, command: &goldenscript::Command) -> Result<String, ScriptError> {
        let mut arguments = command.consume_args();
        let mut output = String::new();
        match command.name.as_str() {
            // Elects a leader, which commits any in-flight entries that survived the previous term.
            "elect" => self.cluster.elect(next_argument(&mut arguments, "a name")?),
            // The leader crashes. Its entries in flight are lost unless in-flight-survives=true.
            "crash" => {
                let survives = arguments.lookup_parse("in-flight-survives")?.unwrap_or(false);
                self.cluster.crash(survives);
            }
            // `quorum lost` makes the followers stop acknowledging entries, and `quorum back` restores them.
            "quorum" => self
                .cluster
                .set_quorum(next_argument(&mut arguments, "lost or back")? == "back"),
            // The leader's process is paused.
            "pause" => self
                .cluster
                .pause(parse_duration(next_argument(&mut arguments, "a duration")?)?),
            "pass" => self
                .cluster
                .advance_time(parse_duration(next_argument(&mut arguments, "a duration")?)?),
            // A client sends a renewal, which the leader proposes with the next entry.
            "renew" => {
                let lease = self.resolve_lease(next_argument(&mut arguments, "a lease or an instance")?)?;
                self.cluster.renew(lease);
            }
            // Sets the batching window for renewals.
            "batching-window" => {
                self.cluster.batching_window = parse_duration(next_argument(&mut arguments, "a duration")?)?;
            }
            // Applies an entry directly, bypassing the leader. Syntax: `entry stamp=DURATION [renew=ID]`
            "entry" => {
                let stamp = parse_duration(
                    &arguments
                        .lookup("stamp")
                        .ok_or("missing argument: expected stamp=DURATION")?
                        .value,
                )?;
                let renewals: Option<u64> = arguments.lookup_parse("renew")?;
                self.cluster.inject_entry(Entry {
                    stamp: LeaseTime(u64::try_from(stamp.as_nanos())?),
                    wall_ms: 0,
                    renewals: renewals.map(LeaseId).into_iter().collect(),
                    requests: Vec::new(),
                });
            }
            // All nodes restart from a snapshot of the current state, without a log.
            "purge" => {
                let items = self.cluster.restart_from_snapshot();
                output = format!("the log is purged to a snapshot of {items} items");
            }
            "register-many" => {
                let count = next_argument(&mut arguments, "a count")?.parse()?;
                self.cluster.logs_lease_events = false;
                let lease_mode = Self::parse_lease_mode(&mut arguments)?;
                self.register_many(count, lease_mode);
            }
            "until-nothing-is-due" => output = self.expire_overdue_leases(),
            "state" => output = self.format_state(),
            "clock" => {
                let reading = self.cluster.lease_clock_reading().ok_or("there is no leader")?;
                output = format!(
                    "{} the lease clock reads {}",
                    format_seconds(self.cluster.now),
                    format_lease_time(reading)
                );
            }
            "check-expiry" => output = self.check_expiry(next_argument(&mut arguments, "a name")?)?,
            _ => output = self.parse_and_execute_write(&command.name, &mut arguments)?,
        }
        arguments.reject_rest()?;
        let mut lines = std::mem::take(&mut self.cluster.events);
        if !output.is_empty() {
            lines.push(output);
        }
        Ok(lines.join("\n"))
    }
}

impl goldenscript::Runner for ScriptRunner {
    fn run(&mut self, command: &goldenscript::Command) -> Result<String, ScriptError> {
        let text = self.execute(command)?;
        assert_invariants(self.cluster.registry.state());
        Ok(text)
    }
}

fn run_script(name: &str) {
    let path = format!("{}/tests/golden/leases/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    goldenscript::run(&mut ScriptRunner::default(), path).expect("the output matches the script");
}

macro_rules! scripts {
    ($($name:ident),* $(,)?) => {
        $(
            #[test]
            fn $name() {
                run_script(stringify!($name));
            }
        )*

        #[test]
        fn every_script_is_run() {
            let directory = format!("{}/tests/golden/leases", env!("CARGO_MANIFEST_DIR"));
            let files = std::fs::read_dir(directory).unwrap();
            let mut files: Vec<_> = files
                .map(|file| file.unwrap().path().file_stem().unwrap().to_string_lossy().into_owned())
                .collect();
            files.sort();
            let mut listed = vec![$(stringify!($name)),*];
            listed.sort_unstable();
            assert_eq!(files, listed);
        }
    };
}

scripts! {
    late_renewal_in_last_entry_saves_lease,
    paused_leader_expires_no_lease,
    lower_stamp_does_not_shorten_renewal,
    leases_survive_loss_of_quorum,
    leader_changes_do_not_restart_ttl,
    lease_clock_stops_without_quorum,
    stamp_is_taken_after_batching_window,
    purged_log_keeps_lease_time,
    due_leases_end_in_order,
    takeover_ends_old_lease,
    hundred_thousand_leases_expire_in_batches,
    renewal_in_flight_may_survive_leader,
    reelected_leader_starts_new_clock,
    drain_survives_restarts,
    guard_keeps_a_mass_expiry,
    guard_cannot_get_stuck,
}
