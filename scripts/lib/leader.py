"""Reads the output of `roster cluster status -o json`, and prints the name of the leader, or nothing if there is none.

An isolated node may still believe it is the leader. If two nodes claim leadership, the higher term wins.
"""

import json
import sys


def main():
    nodes = [json.loads(line) for line in sys.stdin if line.strip()]
    leaders = [node["header"] for node in nodes if node["role"] == "leader"]
    if leaders:
        print(max(leaders, key=lambda header: int(header["term"]))["node"])


if __name__ == "__main__":
    main()
