"""Builds the Go client. The stubs, the compiler and the libraries all come from Debian's packages."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

from .checks import CheckFailed, require

# Debian's golang-*-dev packages install their sources here. The build runs in GOPATH mode to use them.
DEBIAN_GOPATH = Path("/usr/share/gocode")
TOOL_PACKAGES = {
    "go": "golang-go",
    "protoc": "protobuf-compiler",
    "protoc-gen-go": "protoc-gen-go-1-5",
    "protoc-gen-go-grpc": "protoc-gen-go-grpc",
}
LIBRARY_PACKAGES = {
    "google.golang.org/grpc": "golang-google-grpc-dev",
    "google.golang.org/protobuf": "golang-github-golang-protobuf-1-5-dev",
}


def build(repo_root: Path, work_dir: Path) -> Path:
    """Builds `tests/go` in a scratch directory and returns the path of the binary."""
    missing = [package for tool, package in TOOL_PACKAGES.items() if not shutil.which(tool)]
    missing += [package for path, package in LIBRARY_PACKAGES.items() if not (DEBIAN_GOPATH / "src" / path).is_dir()]
    if missing:
        raise CheckFailed(f"missing packages: {' '.join(missing)} (scripts/setup installs them)")
    source = work_dir / "src"
    package_dir = source / "prove" / "go-client"
    package_dir.mkdir(parents=True)
    for path in (repo_root / "tests" / "go").glob("*.go"):
        shutil.copy(path, package_dir)
    proto = repo_root / "proto"
    files = sorted(str(path.relative_to(proto)) for path in (proto / "roster" / "v1").glob("*.proto"))
    run_build_step(
        ["protoc", f"-I{proto}", "-I/usr/include", f"--go_out={source}", f"--go-grpc_out={source}", *files], work_dir
    )
    binary = work_dir / "go-client"
    extra_env = {
        "GO111MODULE": "off",
        "GOPATH": f"{work_dir}:{DEBIAN_GOPATH}",
        "GOFLAGS": "",
        "CGO_ENABLED": "0",
    }
    # -p 1 leaves some CPU for the nodes running on this machine.
    run_build_step(["go", "build", "-p", "1", "-o", str(binary), "prove/go-client"], work_dir, **extra_env)
    return binary


def run_build_step(args: list, work_dir: Path, **extra_env) -> None:
    """Runs a build step."""
    result = subprocess.run(
        args, cwd=work_dir, env={**os.environ, **extra_env}, capture_output=True, text=True, timeout=600, check=False
    )
    require(result.returncode == 0, f"{args[0]} failed: {result.stderr.strip()[-400:]}")
