"""Serves Debian's Go libraries as modules, so that `go mod tidy` works without the internet."""

import json
import subprocess
from pathlib import Path
from zipfile import ZipFile

from prove.cluster import child_env

GOPATH = Path("/usr/share/gocode")
VERSION = "v1.0.0"
MODULES = (
    "github.com/golang/protobuf",
    "golang.org/x/net",
    "golang.org/x/sys",
    "golang.org/x/text",
    "google.golang.org/genproto/googleapis/rpc",
    "google.golang.org/grpc",
    "google.golang.org/protobuf",
)


def source_files() -> list:
    """Returns the files that gRPC needs on this platform. The others would make `go mod tidy` look for more modules."""
    template = "".join("{{range ." + it + "}}{{$.Dir}}/{{.}} {{end}}" for it in ("GoFiles", "SFiles", "EmbedFiles"))
    env = child_env(GO111MODULE="off", GOPATH=str(GOPATH), CGO_ENABLED="0")
    output = subprocess.check_output(["go", "list", "-deps", "-f", template, "google.golang.org/grpc"], env=env)
    return [Path(name) for name in output.decode().split()]


def create(directory: Path) -> dict:
    """Writes a module proxy, and returns the variables that make Go use only that."""
    files = source_files()
    for module in MODULES:
        root, versions = GOPATH / "src" / module, directory / "proxy" / module / "@v"
        versions.mkdir(parents=True)
        (versions / "list").write_text(f"{VERSION}\n")
        (versions / f"{VERSION}.info").write_text(json.dumps({"Version": VERSION}))
        (versions / f"{VERSION}.mod").write_text(f"module {module}\n\ngo 1.19\n")
        with ZipFile(versions / f"{VERSION}.zip", "w", strict_timestamps=False) as archive:
            for file in files:
                if file.is_relative_to(root):
                    archive.write(file, f"{module}@{VERSION}/{file.relative_to(root)}")
    return {
        "GOPROXY": (directory / "proxy").as_uri(),
        "GOSUMDB": "off",
        "GOMODCACHE": str(directory / "modules"),
        # With -trimpath, the build cache also serves a build in another directory.
        "GOFLAGS": "-modcacherw -trimpath",
        "CGO_ENABLED": "0",
    }
