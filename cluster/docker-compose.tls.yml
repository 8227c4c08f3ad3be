# The cluster of docker-compose.yml with TLS. Both files use the same ports and data volumes.
#
#   export COMPOSE_FILE=cluster/docker-compose.tls.yml
#   docker compose up -d --build
#   docker compose exec -T n1 cat /etc/roster-tls/ca.crt >ca.crt
#   docker compose exec -T n1 roster auth token create ops --admin >ops.token
#   roster cluster status --ca ca.crt --token-file ops.token
#
# A new cluster requires tokens, and the agent needs one too. See "TLS in Compose" in docs/operate/containers.md.

x-node: &node
  depends_on:
    certs: {condition: service_completed_successfully}
  environment: &environment
    ROSTER_TLS: /etc/roster-tls
    ROSTER_INSECURE: "false"

services:
  # n1 builds the image that `certs` runs, so docker-compose 1 needs it to come first and not to depend on `certs`.
  # Instead, it waits until `certs` has made it the owner of its certificate's directory.
  n1:
    extends: {file: docker-compose.yml, service: n1}
    entrypoint: [sh, -c, 'until [ -O "$$ROSTER_TLS" ]; do sleep 0.1; done; exec roster "$$@"', sh]
    environment: *environment
    volumes: ["n1-tls:/etc/roster-tls:ro"]
  # Creates the CA on its first run, renews the certificates on every run, and exits. The certificates are valid
  # for a year. Only this service mounts the CA's key. It also creates the agent's token file, with an invalid token.
  certs:
    image: ${ROSTER_IMAGE:-roster:local}
    pull_policy: never
    user: root
    network_mode: none
    environment:
      ROSTER_AGENT_ACCESS: ${ROSTER_AGENT_ACCESS:-}
    entrypoint:
      - sh
      - -ec
      - |
        roster cert /certs n1=n1 n2=n2 n3=n3
        chown -R roster /certs/n1 /certs/n2 /certs/n3
        install -m 644 /certs/ca.crt /agent
        roster cert /certs --agent agent=agent
        install -m 600 -o roster /certs/agents/agent/tls.crt /certs/agents/agent/tls.key /agent
        [ -z "$$ROSTER_AGENT_ACCESS" ] || rm -f /agent/access
        [ -e /token/token ] || echo missing | install -m 600 -o roster /dev/stdin /token/token
    volumes:
      - ca:/certs
      - agent-tls:/agent
      - agent-token:/token
      - n1-tls:/certs/n1
      - n2-tls:/certs/n2
      - n3-tls:/certs/n3
  n2:
    <<: *node
    extends: {file: docker-compose.yml, service: n2}
    volumes: ["n2-tls:/etc/roster-tls:ro"]
  n3:
    <<: *node
    extends: {file: docker-compose.yml, service: n3}
    volumes: ["n3-tls:/etc/roster-tls:ro"]
  # The agent's callers need TLS and tokens. DNS has neither, and only shows the services in ROSTER_DNS_ALLOW.
  # Roster 0.4.0 has left the file `access`, which says whether the agent was open.
  agent:
    extends: {file: docker-compose.yml, service: agent}
    depends_on:
      certs: {condition: service_completed_successfully}
    entrypoint:
      - sh
      - -ec
      - |
        [ "$$1" = agent ] || exec roster "$$@"
        case $${ROSTER_AGENT_ACCESS:-$$(cat /etc/roster-tls/access 2>/dev/null || echo closed)} in
          closed) dns=$${ROSTER_DNS_ALLOW:-consul} ;;
          migrating) dns=$$ROSTER_DNS_ALLOW; set -- "$$@" --tls-optional --anonymous=write ;;
          *) echo "set ROSTER_AGENT_ACCESS to closed, or to migrating while callers lack TLS or tokens" >&2; exit 2 ;;
        esac
        exec roster "$$@" --client-tls=/etc/roster-tls $${dns:+"--dns-allow=$$dns"}
      - sh
    environment:
      # Makes Compose restart the agent when the access changes.
      ROSTER_AGENT_ACCESS: ${ROSTER_AGENT_ACCESS:-}
      ROSTER_DNS_ALLOW: ${ROSTER_DNS_ALLOW:-}
      ROSTER_CA: /etc/roster-tls/ca.crt
      ROSTER_TOKEN_FILE: /etc/roster-token/token
    volumes: ["agent-tls:/etc/roster-tls:ro", "agent-token:/etc/roster-token"]

volumes:
  agent:
  agent-tls:
  agent-token:
  ca:
  n1:
  n1-tls:
  n2:
  n2-tls:
  n3:
  n3-tls:
