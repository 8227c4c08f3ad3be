"""Installs the binary from a git URL, and uses the client library from there and from its packages.

The builds are unoptimized, and link the RocksDB library in ROCKSDB_LIB_DIR if that is set. They share a target
directory of their own, because they lack the flags of .cargo/config.toml.
"""

import os
import shutil
import tarfile
from pathlib import Path

import pytest

from libraries.programs import examples

from .commands import copy_checkout, run
from .failover import assert_survives_leader_kill

pytestmark = [pytest.mark.full, pytest.mark.timeout(7200)]

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "roster" / "install"
BUILD_OPTIONS = ("--profile", "quick", "--target-dir", CACHE / "target")
# The profile matches Roster's, so that Cargo can reuse dependencies.
MANIFEST = """\
[package]
name = "outside"
edition = "2024"

[dependencies]
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }

[profile.quick]
inherits = "dev"
lto = "off"
debug = false
debug-assertions = false
incremental = false
package."*".overflow-checks = false
"""
PROGRAM = """\
use roster_client::{Client, Options, Registration, api::v1};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::new(std::env::var("ROSTER_ENDPOINTS")?.parse()?, Options::default());
    let key = v1::InstanceKey { service: "web".into(), id: "outside".into(), ..Default::default() };
    let ports = vec![v1::Port { number: 8080, ..Default::default() }];
    let instance = v1::Instance { key: Some(key), address: "127.0.0.1".into(), ports, ..Default::default() };
    let (registration, _) = Registration::start(client.clone(), instance, None).await?;
    let selector = Some(v1::Selector { scope: Some(v1::selector::Scope::AllServices(true)), ..Default::default() });
    for instance in client.list_all(v1::ListRequest { selector, ..Default::default() }).await?.instances {
        println!("{} {}", instance.key.unwrap_or_default().id, instance.address);
    }
    registration.close().await?;
    Ok(())
}
"""


@pytest.fixture(scope="module")
def git_url():
    """A repository with the checkout's files. The same files get the same URL and commit, and so a cached build."""
    repository = CACHE / "repository"
    if repository.exists():
        shutil.rmtree(repository)
    copy_checkout(repository)
    identity = {"NAME": "Test", "EMAIL": "test@example.invalid", "DATE": "2020-01-01T00:00:00Z"}
    variables = {f"GIT_{role}_{key}": value for role in ("AUTHOR", "COMMITTER") for key, value in identity.items()}
    for command in (["init"], ["add", "--force", "."], ["commit", "--message", "Snapshot"]):
        run("git", *command, cwd=repository, GIT_CONFIG_GLOBAL=os.devnull, **variables)
    return repository.as_uri()


def test_binary_from_git_survives_leader_kill(git_url, tmp_path, start_cluster):
    """Without --locked, Cargo takes the newest dependencies. The test of the image builds the locked ones."""
    run("cargo", "install", "--git", git_url, "roster", "--root", tmp_path, *BUILD_OPTIONS, cwd=tmp_path)
    assert_survives_leader_kill(start_cluster(tmp_path / "bin" / "roster"))


def test_outside_project_uses_client_from_git(git_url, tmp_path, start_cluster):
    project = tmp_path / "outside"
    (project / "src").mkdir(parents=True)
    (project / "Cargo.toml").write_text(MANIFEST)
    (project / "src" / "main.rs").write_text(PROGRAM)
    run("cargo", "add", "--git", git_url, "roster-client", cwd=project)
    run("cargo", "build", *BUILD_OPTIONS, cwd=project)
    assert "rocksdb" not in (project / "Cargo.lock").read_text()

    cluster = start_cluster(os.environ["ROSTER_BIN"])
    assert run(CACHE / "target" / "quick" / "outside", ROSTER_ENDPOINTS=cluster.endpoints) == "outside 127.0.0.1"

    (project / "src" / "main.rs").write_text(examples("crates/client/README.md")["rust"])
    run("cargo", "build", *BUILD_OPTIONS, cwd=project)
    assert run(CACHE / "target" / "quick" / "outside", ROSTER_ENDPOINTS=cluster.endpoints) == "http://127.0.0.1:8080/"


def test_outside_project_uses_the_packaged_crates(tmp_path, start_cluster):
    """Stands in for crates.io, from which a project gets only the files of the packages."""
    crates, checkout, project = ["roster-api", "roster-client"], tmp_path / "checkout", tmp_path / "outside"
    copy_checkout(checkout)
    options = ["--no-verify", "--target-dir", tmp_path / "target", *(f"--package={it}" for it in crates)]
    run("cargo", "package", "--locked", *options, cwd=checkout)
    shutil.rmtree(checkout)
    patches = ""
    for crate in crates:
        [package] = (tmp_path / "target/package").glob(f"{crate}-*.crate")
        with tarfile.open(package) as archive:
            archive.extractall(tmp_path, filter="data")
        assert (tmp_path / package.stem / "LICENSE").read_text().lstrip().startswith("Apache License")
        patches += f'{crate} = {{ path = "../{package.stem}" }}\n'

    (project / "src").mkdir(parents=True)
    manifest = MANIFEST.replace("[dependencies]\n", '[dependencies]\nroster-client = "*"\n')
    (project / "Cargo.toml").write_text(f"{manifest}\n[patch.crates-io]\n{patches}")
    (project / "src" / "main.rs").write_text(examples("crates/client/README.md")["rust"])
    run("cargo", "build", *BUILD_OPTIONS, cwd=project)
    cluster = start_cluster(os.environ["ROSTER_BIN"])
    assert run(CACHE / "target" / "quick" / "outside", ROSTER_ENDPOINTS=cluster.endpoints) == "http://127.0.0.1:8080/"
