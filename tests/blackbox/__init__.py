"""The black-box check of docs/reliability.md: other people's clients, random faults, and somebody else's checker."""

from clients import etcd3_messages

etcd3_messages.load()
