//! Fuzzes Eureka's registrations in JSON and XML. One that is accepted must read back unchanged in both.

use roster_agent::agent::eureka;

use super::Verdict;

pub(crate) fn run(bytes: &[u8]) -> Verdict {
    Verdict::from_bool(eureka::fuzz_parsers(bytes))
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        r#"{"instance":{"app":"a","hostName":"h","ipAddr":"[::1]","port":0,"dataCenterInfo":{"name":"MyOwn"}}}"#,
        r#"{"instance":{"instanceId":"_a/b","app":"ä b","hostName":"h","ipAddr":"10.0.0.7","status":"UNKNOWN",
            "overriddenStatus":"DOWN","port":{"$":80,"@enabled":"false"},"securePort":{"$":"443","@enabled":true},
            "dataCenterInfo":{"@class":"c","name":"Netflix"},"leaseInfo":{"durationInSecs":5},"vipAddress":"a,b",
            "metadata":{"zone":"z","1 _$:😀":"<\r\n&","$":1,"@enabled":"","metadata":" "},"lastDirtyTimestamp":"7"}}"#,
        r#"<?xml version="1.0"?><instance><app>A</app><hostName>h</hostName><ipAddr>h.</ipAddr><!-- c -->
            <port enabled="true">80</port><sid/><metadata class="m"><a__b_.002f>&lt;&#228;<![CDATA[&]]></a__b_.002f>
            </metadata><dataCenterInfo><name>Amazon</name><metadata><instance-id>i-1</instance-id></metadata>
            </dataCenterInfo></instance>"#,
    ];
    seeds.map(Vec::from).into()
}
