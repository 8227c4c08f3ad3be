//! Tests for identities and node lists that conflict.

use super::*;
use crate::wire::internal::NodeInfo;

fn node_info(node_id: u64, name: &str) -> NodeInfo {
    NodeInfo {
        node_id,
        name: name.to_owned(),
        peer_address: "127.0.0.1:7500".to_owned(),
        client_address: "127.0.0.1:7400".to_owned(),
    }
}

#[test]
fn invalid_members_are_rejected_and_not_stored() {
    let long = "x".repeat(100_000);
    let cases = [
        (vec![node_info(0, "n1")], "members[0].node_id: must be 1"),
        (vec![node_info(u64::MAX, "n1")], "members[0].node_id: must be 1"),
        (vec![node_info(1, "n1"), node_info(1, "n2")], "members[1].node_id: "),
        (vec![node_info(1, "n1"), node_info(2, "n1")], "members[1].name: "),
        (vec![node_info(1, "n 1")], "members[0].name: "),
        (
            vec![NodeInfo {
                peer_address: long.clone(),
                ..node_info(1, "n1")
            }],
            "members[0].peer_address: is 100000 bytes long",
        ),
        (
            vec![
                node_info(1, "n1"),
                NodeInfo {
                    client_address: long,
                    ..node_info(2, "n2")
                },
            ],
            "members[1].client_address: is 100000 bytes long",
        ),
        (
            (1..=10).map(|id| node_info(id, &format!("n{id}"))).collect(),
            "members: has 10 members",
        ),
    ];
    for (members, expected) in cases {
        let (bootstrap, _directory) = empty_node("n1");
        let error = accept(&bootstrap, members).expect_err(expected);
        assert!(error.starts_with(expected), "{error}");
        assert_eq!(bootstrap.data_dir.identity(), None);
    }
}

fn empty_node(name: &str) -> (Bootstrap, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let (name, data_dir) = (NodeName::parse(name).unwrap(), DataDir::open(directory.path()).unwrap());
    (Bootstrap::new(name, String::new(), 0, data_dir, false), directory)
}

fn accept(bootstrap: &Bootstrap, members: Vec<NodeInfo>) -> Result<(), String> {
    let cluster_id = "00000000000000ff".to_owned();
    let result = bootstrap.accept_identity(BootstrapRequest { cluster_id, members });
    result.map_err(|error| error.to_string())
}

fn peers(bootstrap: &Bootstrap) -> Arc<Peers> {
    Peers::new(
        bootstrap.name.clone(),
        tokio::runtime::Handle::current(),
        Default::default(),
    )
}

#[test]
fn conflicting_node_id_is_rejected() {
    let (bootstrap, _directory) = empty_node("n2");
    accept(&bootstrap, vec![node_info(1, "n1"), node_info(2, "n2")]).unwrap();
    accept(&bootstrap, vec![node_info(1, "n1"), node_info(2, "n2")]).unwrap();
    let error = accept(&bootstrap, vec![node_info(1, "n2"), node_info(2, "n1")]).unwrap_err();
    assert_eq!(error, "this node has id 2, not 1");
}

#[tokio::test]
async fn bootstrap_does_not_resume_with_reordered_nodes() {
    let (bootstrap, _directory) = empty_node("n1");
    accept(&bootstrap, vec![node_info(1, "n1")]).unwrap();
    let nodes = ["n2", "n1"].map(|name| (NodeName::parse(name).unwrap(), "127.0.0.1:1".to_owned()));
    let error = bootstrap
        .form_cluster(&nodes, &[], &peers(&bootstrap))
        .await
        .unwrap_err();
    assert!(error.to_string().contains("n1 at position 2, but it was at position 1"));
}

#[tokio::test]
async fn conflicting_initial_cluster_order_is_reported() {
    let (bootstrap, _directory) = empty_node("n2");
    accept(&bootstrap, vec![node_info(1, "n1"), node_info(2, "n2")]).unwrap();
    let result = bootstrap.create_cluster(None, &[], &peers(&bootstrap)).await;
    let message = result.unwrap_err().to_string();
    assert!(message.contains("n2 at position 1, but it was at position 2"));
    assert_eq!(bootstrap.data_dir.identity().unwrap().node_id, NodeId(2));
}
