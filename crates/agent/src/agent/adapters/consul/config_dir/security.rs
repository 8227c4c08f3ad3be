//! Compares the protection in Consul's files with the agent's, so that a swap opens nothing unnoticed.

use std::collections::BTreeMap;

use serde_json::Value as Json;

use crate::agent::{config::Config, protocol::Protocol};

/// The settings that protect Consul's HTTPS port with client certificates, by precedence.
const VERIFY_CLIENTS: [&str; 3] = [
    "tls.https.verify_incoming",
    "tls.defaults.verify_incoming",
    "verify_incoming",
];
/// The settings that make a Consul agent use TLS towards its servers, by precedence.
const VERIFY_SERVERS: [&str; 3] = [
    "tls.internal_rpc.verify_outgoing",
    "tls.defaults.verify_outgoing",
    "verify_outgoing",
];
const OTHER_SETTINGS: [&str; 10] = [
    "acl.enabled",
    "acl.default_policy",
    "acl.tokens.default",
    "acl_datacenter",
    "acl_default_policy",
    "acl_token",
    "ports.http",
    "ports.https",
    "verify_incoming_https",
    "verify_server_hostname",
];

/// The last value of each setting above. It doesn't implement `Debug`, because it may hold a token.
#[derive(Default)]
pub(in crate::agent) struct Security(BTreeMap<&'static str, String>);

impl Security {
    /// Takes a setting of a file. `path` has a dot between the names of nested objects.
    pub(super) fn note(&mut self, path: &str, value: &Json) {
        match value {
            Json::Null => {}
            Json::Array(elements) => elements.iter().for_each(|it| self.note(path, it)),
            Json::Object(members) => members
                .iter()
                .for_each(|(name, it)| self.note(&format!("{path}.{name}"), it)),
            scalar => {
                let mut known = VERIFY_CLIENTS.iter().chain(&VERIFY_SERVERS).chain(&OTHER_SETTINGS);
                let text = scalar.as_str().map_or_else(|| scalar.to_string(), String::from);
                let name = known.find(|name| name.eq_ignore_ascii_case(path));
                self.0.extend(name.map(|name| (*name, text)));
            }
        }
    }

    /// Returns a sentence for each way in which the agent is more open than Consul, with the flags that close it.
    pub(in crate::agent) fn gaps(&self, config: &Config, uses_tls_to_cluster: bool) -> Vec<&'static str> {
        let has_callers = !config.listeners.is_empty();
        let admits_anonymous = has_callers && !config.policy.always_requires_token();
        let policy = self.first(&["acl.default_policy", "acl_default_policy"]);
        let has_https = self.port("ports.https").is_some_and(|port| port > 0);
        let lacks_http = self.port("ports.http").is_some_and(|port| port <= 0);
        let verifies_clients = self.is_on(&VERIFY_CLIENTS) || self.is_on(&["verify_incoming_https"]);
        let verifies_servers = self.is_on(&VERIFY_SERVERS) || self.is_on(&["verify_server_hostname"]);
        let serves_consul = config.serves(Protocol::Consul);
        let accepts_plain_text = config.client_tls.is_none() || config.tls_optional || config.plain_consul.is_some();
        let gaps = [
            (
                self.has_acls() && policy == Some("deny") && admits_anonymous,
                "Consul's files deny by default, but this agent may admit callers without a token: pass \
                 --anonymous none, and for DNS also --dns-allow",
            ),
            (
                self.has_acls() && policy.is_none() && admits_anonymous && config.policy.follows_cluster,
                "Consul's files enable ACLs, and its servers may deny by default: pass --anonymous none, or \
                 --anonymous write if they allow by default",
            ),
            (
                has_https && lacks_http && serves_consul && accepts_plain_text,
                "Consul's files require TLS, but this agent accepts plain text: pass --client-tls, and neither \
                 --tls-optional nor a second port",
            ),
            (
                has_https && verifies_clients && serves_consul && (admits_anonymous || config.client_tls.is_none()),
                "Consul's files require client certificates, which an agent replaces with tokens: pass --client-tls \
                 and --anonymous none",
            ),
            (
                verifies_servers && !uses_tls_to_cluster,
                "Consul's files require TLS towards the servers, but this agent calls the cluster in plain text: pass \
                 --ca, or --endpoints with https://",
            ),
        ];
        Vec::from_iter(gaps.into_iter().filter_map(|(exists, text)| exists.then_some(text)))
    }

    /// Returns true if Consul has lent a token to the callers that send none.
    pub(in crate::agent) fn has_default_token(&self) -> bool {
        self.has_acls() && self.first(&["acl.tokens.default", "acl_token"]).is_some()
    }

    fn has_acls(&self) -> bool {
        match self.first(&["acl.enabled"]) {
            Some(_) => self.is_on(&["acl.enabled"]),
            None => self
                .first(&["acl_datacenter", "acl.default_policy", "acl_default_policy"])
                .is_some(),
        }
    }

    fn first(&self, names: &[&str]) -> Option<&str> {
        let mut values = names.iter().filter_map(|name| self.0.get(*name));
        values.find(|value| !value.is_empty()).map(String::as_str)
    }

    fn is_on(&self, names: &[&str]) -> bool {
        self.first(names)
            .is_some_and(|value| value == "1" || value.eq_ignore_ascii_case("true"))
    }

    fn port(&self, name: &str) -> Option<i64> {
        self.first(&[name])?.parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{definitions::Definitions, hcl, json};
    use crate::{agent::config::Settings, model::Namespace, wire::config_file};

    const DENY: &str = "acl { enabled = true, default_policy = \"deny\" }";
    const ONLY_HTTPS: &str = "ports { http = -1 }\nports { https = 8501 }";

    /// Returns the start of each gap, without its first two words.
    fn gaps(files: &[&str], settings: &str, uses_tls: bool) -> Vec<&'static str> {
        let settings: Settings =
            config_file::parse(&format!("name = 'a'\nconsul = 'localhost:1'\n{settings}")).unwrap();
        let config = settings.validate(Namespace::default(), "10.0.0.1".into()).unwrap();
        let mut definitions = Definitions::new(&config);
        for text in files {
            let parse = if text.starts_with('{') { json::parse } else { hcl::parse };
            parse(text, &mut definitions).unwrap();
        }
        let gaps = definitions.security.gaps(&config, uses_tls).into_iter();
        Vec::from_iter(gaps.filter_map(|text| text.strip_prefix("Consul's files ")?.split(',').next()))
    }

    #[test]
    fn agent_must_be_as_closed_as_consul() {
        let verified = "ports { https = 8501 }\ntls { defaults { verify_incoming = true } }";
        let cases: [(&[&str], _, &[&str]); 16] = [
            (&["datacenter = \"a\""], "", &[]),
            (&[DENY], "", &["deny by default"]),
            (&[DENY], "anonymous = 'read'", &["deny by default"]),
            (&[DENY], "anonymous = 'none'", &[]),
            (&[DENY, r#"{"acl": {"default_policy": "allow"}}"#], "", &[]),
            (&[DENY, "acl { enabled = false }"], "", &[]),
            (
                &[r#"{"ACL": [{"Enabled": true, "default_policy": "deny"}]}"#],
                "",
                &["deny by default"],
            ),
            (
                &["acl_datacenter = \"a\"\nacl_default_policy = \"deny\""],
                "",
                &["deny by default"],
            ),
            (&["acl { enabled = true }"], "", &["enable ACLs"]),
            (&["acl { enabled = true }"], "anonymous = 'write'", &[]),
            (&[ONLY_HTTPS], "", &["require TLS"]),
            (&[ONLY_HTTPS], "client-tls = 'a'\ntls-optional = true", &["require TLS"]),
            (&[ONLY_HTTPS], "client-tls = 'a'\nconsul-https = ':2'", &["require TLS"]),
            (&[ONLY_HTTPS, verified], "client-tls = 'a'", &[]),
            (
                &[verified],
                "client-tls = 'a'\nanonymous = 'write'",
                &["require client certificates"],
            ),
            (&[verified, "tls { https { verify_incoming = false } }"], "", &[]),
        ];
        for (files, settings, expected) in cases {
            assert_eq!(gaps(files, settings, true), expected, "{files:?} {settings}");
        }
    }

    #[test]
    fn cluster_needs_tls_if_the_servers_did() {
        let files = ["verify_outgoing = true"];
        assert_eq!(gaps(&files, "", false), ["require TLS towards the servers"]);
        assert!(gaps(&files, "", true).is_empty());
    }
}
