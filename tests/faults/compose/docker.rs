//! Wraps the Docker commands that manage the compose project and inject faults into it.

use std::{
    ffi::OsString,
    io,
    net::TcpListener,
    path::{Path, PathBuf},
};

use crate::processes::shell;

/// The data directory in a container.
const DATA_DIR: &str = "/var/lib/roster";
/// The grace period for stopping a container, in seconds. It exceeds the node's own shutdown timeout.
const STOP_TIMEOUT_S: &str = "15";

/// A compose project with its own name and ports. Cheap to clone. All methods block.
#[derive(Clone, Debug)]
pub(super) struct Project {
    name: String,
    file: PathBuf,
    image: String,
    /// The command for compose: `docker compose` if it is installed, otherwise `docker-compose`.
    command: Vec<&'static str>,
    ports: Vec<u16>,
}

impl Project {
    /// Creates a project with nodes n1, n2 and so on, whose client ports are published on free host ports.
    ///
    /// Returns an error if Compose or the image is missing. Also fails if a project with this name exists, since
    /// someone else may be using it.
    pub(super) fn new(name: String, file: &Path, image: &str, nodes: usize) -> io::Result<Self> {
        let command = if shell::run("docker", &["compose", "version"]).is_ok() {
            vec!["docker", "compose"]
        } else {
            shell::run("docker-compose", &["version"])?;
            vec!["docker-compose"]
        };
        shell::run("docker", &["image", "inspect", image])?;
        let project_filter = format!("label=com.docker.compose.project={name}");
        let containers = shell::run("docker", &["ps", "-aq", "--filter", &project_filter])?;
        let volumes = shell::run("docker", &["volume", "ls", "-q", "--filter", &project_filter])?;
        if !containers.trim().is_empty() || !volumes.trim().is_empty() {
            return Err(io::Error::other(format!("the compose project {name} already exists")));
        }
        Ok(Self {
            name,
            file: file.to_owned(),
            image: image.to_owned(),
            command,
            ports: free_ports(nodes)?,
        })
    }

    /// Returns the host port on which a node serves clients.
    pub(super) fn port(&self, node: usize) -> u16 {
        self.ports[node]
    }

    /// Runs `compose up`, which creates any missing containers and volumes and starts all nodes.
    pub(super) fn up(&self) -> io::Result<()> {
        self.compose(&["up", "-d", "--no-build"]).map(drop)
    }

    /// Stops and removes the containers and the network. Also removes the data if `volumes` is true.
    pub(super) fn down(&self, volumes: bool) -> io::Result<()> {
        let mut arguments = vec!["down", "--timeout", STOP_TIMEOUT_S];
        if volumes {
            arguments.push("--volumes");
        }
        self.compose(&arguments).map(drop)
    }

    /// Stops nodes with SIGTERM and waits for them to exit.
    pub(super) fn stop(&self, nodes: &[usize]) -> io::Result<()> {
        let names: Vec<String> = nodes.iter().map(|&node| node_name(node)).collect();
        let mut arguments = vec!["stop", "--timeout", STOP_TIMEOUT_S];
        arguments.extend(names.iter().map(String::as_str));
        self.compose(&arguments).map(drop)
    }

    /// Removes a node's container and data volume.
    pub(super) fn wipe(&self, node: usize) -> io::Result<()> {
        self.compose(&["rm", "--force", "--stop", &node_name(node)])?;
        shell::run("docker", &["volume", "rm", &self.volume_name(&node_name(node))]).map(drop)
    }

    fn volume_name(&self, name: &str) -> String {
        format!("{}_{name}", self.name)
    }

    /// Kills a node with SIGKILL.
    pub(super) fn kill(&self, node: usize) -> io::Result<()> {
        shell::run("docker", &["kill", &self.container_id(node)?]).map(drop)
    }

    /// Starts a container that was killed or stopped.
    pub(super) fn start(&self, node: usize) -> io::Result<()> {
        shell::run("docker", &["start", &self.container_id(node)?]).map(drop)
    }

    /// Pauses or unpauses a container.
    pub(super) fn set_paused(&self, node: usize, paused: bool) -> io::Result<()> {
        let verb = if paused { "pause" } else { "unpause" };
        shell::run("docker", &[verb, &self.container_id(node)?]).map(drop)
    }

    /// Disconnects a container from its network, so that neither peers nor clients reach it.
    pub(super) fn disconnect(&self, node: usize) -> io::Result<()> {
        shell::run(
            "docker",
            &["network", "disconnect", &self.network_name(), &self.container_id(node)?],
        )
        .map(drop)
    }

    /// Reconnects a container under its old name. Its IP address may change.
    pub(super) fn connect(&self, node: usize) -> io::Result<()> {
        let (alias, container) = (node_name(node), self.container_id(node)?);
        let arguments = [
            "network",
            "connect",
            "--alias",
            &alias,
            &self.network_name(),
            &container,
        ];
        shell::run("docker", &arguments).map(drop)
    }

    /// Returns a container's last exit code.
    pub(super) fn exit_code(&self, node: usize) -> io::Result<i32> {
        let output = shell::run(
            "docker",
            &["inspect", "--format", "{{.State.ExitCode}}", &self.container_id(node)?],
        )?;
        output.trim().parse().map_err(io::Error::other)
    }

    /// Returns the last lines of a node's log output.
    pub(super) fn log_tail(&self, node: usize, lines: u32) -> io::Result<String> {
        let container = self.container_id(node)?;
        let script = format!("docker logs --tail {lines} {container} 2>&1");
        shell::run("sh", &["-c", &script])
    }

    /// Copies a stopped node's data directory to `to`, which must not exist. Preserves ownership and timestamps.
    pub(super) fn copy_data_dir(&self, node: usize, to: &Path) -> io::Result<()> {
        let from = format!("{}:{DATA_DIR}", self.container_id(node)?);
        shell::run(
            "docker",
            &[OsString::from("cp"), "--archive".into(), from.into(), to.into()],
        )
        .map(drop)
    }

    fn network_name(&self) -> String {
        format!("{}_default", self.name)
    }

    /// Returns the id of a node's container, whether it is running or not.
    fn container_id(&self, node: usize) -> io::Result<String> {
        let filter = |label: &str, value: &str| format!("label=com.docker.compose.{label}={value}");
        let (project, service) = (filter("project", &self.name), filter("service", &node_name(node)));
        let ids = shell::run("docker", &["ps", "-aq", "--filter", &project, "--filter", &service])?;
        let id = ids.lines().next().map(str::to_owned);
        id.ok_or_else(|| io::Error::other(format!("{} has no container", node_name(node))))
    }

    fn compose(&self, arguments: &[&str]) -> io::Result<String> {
        let mut argv: Vec<OsString> = vec![format!("ROSTER_IMAGE={}", self.image).into()];
        for (node, port) in self.ports.iter().enumerate() {
            argv.push(format!("ROSTER_N{}_PORT={port}", node + 1).into());
        }
        argv.extend(self.command.iter().map(OsString::from));
        argv.extend(["--project-name".into(), OsString::from(&self.name), "--file".into()]);
        argv.push(self.file.clone().into());
        argv.extend(arguments.iter().map(OsString::from));
        shell::run("env", &argv)
    }
}

/// Returns the name of a node, which is also the name of its service in the compose file.
pub(super) fn node_name(node: usize) -> String {
    format!("n{}", node + 1)
}

/// Returns `count` distinct ports that are currently free.
fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    let listeners = (0..count).map(|_| TcpListener::bind("127.0.0.1:0"));
    let listeners = listeners.collect::<io::Result<Vec<_>>>()?;
    listeners
        .iter()
        .map(|listener| Ok(listener.local_addr()?.port()))
        .collect()
}
