//! Parses the JSON request bodies of Consul's API. Like Consul, the parser ignores case and underscores in keys.
//!
//! An unsupported setting is rejected unless its value is empty. Empty values are allowed because many clients send
//! every field of a struct, even the unset ones.

mod catalog;
mod check;
pub(super) mod object;
mod redact;
mod service;

pub(super) use self::{
    catalog::{CatalogDeregistration, CatalogRegistration},
    check::{parse_check, parse_check_update},
    service::parse_service,
};

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        agent::consul_model::{CheckKind, Registration},
        health_check::Probe,
    };

    #[test]
    fn keys_are_normalized_and_empty_fields_are_ignored() {
        let body = r#"{"name":"web","PORT":80,"Kind":"","Connect":null,"Weights":{"Passing":2},
            "check":{"tcp":":80","Interval":5000000000,"Header":{},"deregister_critical_service_after":"5s"},
            "Checks":[{"TTL":"1.5s"}]}"#;
        let Registration {
            definition: service,
            checks,
            ..
        } = parse_service(body.as_bytes(), "10.0.0.7").unwrap();
        assert_eq!((service.id.as_str(), service.address.as_str()), ("web", "10.0.0.7"));
        assert_eq!((service.port, service.weight), (Some(80), Some(200)));
        let [probe, timer] = checks.try_into().unwrap();
        assert_eq!(
            (probe.id.as_str(), probe.deregister_after),
            ("service:web:1", Some(Duration::from_secs(60)))
        );
        let tcp = Probe::Tcp {
            address: "10.0.0.7:80".into(),
        };
        assert!(matches!(probe.kind, CheckKind::Probe(check) if check.probe == tcp));
        assert_eq!(timer.kind, CheckKind::Ttl(Duration::from_millis(1_500)));
    }

    #[test]
    fn errors_name_the_field() {
        for (members, error) in [
            (r#""Port":70000"#, "Port"),
            (r#""Tags":"a""#, "Tags"),
            (r#""Connect":{"Native":true}"#, "Connect: unsupported field"),
            (r#""Check":{"DockerContainerID":"a","Interval":"1s"}"#, "Docker"),
            (r#""Check":{"HTTP":"exec:true","Interval":"1s"}"#, "HTTP"),
            (r#""Check":{"TCP":"a:1","GRPCUseTLS":true}"#, "needs GRPC"),
            (r#""Check":{"TCP":"a:1"}"#, "Interval"),
            (r#""Check":{"TTL":"999999999y"}"#, "ttl"),
        ] {
            let actual = parse_service(format!(r#"{{"Name":"web",{members}}}"#).as_bytes(), "a").unwrap_err();
            assert!(actual.contains(error), "{actual}");
        }
    }
}
