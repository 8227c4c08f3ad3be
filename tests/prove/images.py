"""Copies a node's data as a disk snapshot would, and takes the node back to that copy."""

import shutil
from pathlib import Path

from .cluster import Server


def image_of(server: Server) -> Path:
    return server.data_dir.with_suffix(".image")


def take_image(server: Server) -> None:
    """Replaces the node's earlier image, if it has one."""
    shutil.rmtree(image_of(server), ignore_errors=True)
    server.pause()
    shutil.copytree(server.data_dir, image_of(server), ignore=shutil.ignore_patterns("*.sock", "reserve"))
    server.resume()


def roll_back(*servers: Server) -> None:
    """Kills the nodes, and replaces their data with their images."""
    for server in servers:
        server.kill()
    for server in servers:
        shutil.rmtree(server.data_dir)
        image_of(server).rename(server.data_dir)
