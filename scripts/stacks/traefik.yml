# Traefik, a reverse proxy for the other stacks, with HTTP on port 80 and HTTPS on port 443. It gets
# certificates from Let's Encrypt and stores them on a Bramble volume, so it can run on any manager.
#
# Requirements:
#
# - a Swarm whose nodes run Bramble
# - Docker 25 or later; README.md has the change for Debian 12
# - ports 80 and 443 free on all nodes
# - a router that forwards these ports to the cluster's virtual address
# - your mail address, for Let's Encrypt
# - 48 MB of free memory on a manager; the stack uses at most 192 MB
#
# Deploy it as root on a manager. Each backup then has this file:
#
#     mkdir -p -m 700 /mnt/cluster/stacks
#     cp traefik.yml /mnt/cluster/stacks && cd /mnt/cluster/stacks
#     export ACME_EMAIL=you@example.org
#     docker stack deploy --compose-file traefik.yml traefik
#
# To publish a service through Traefik, add the service to the network `proxy` (`external: true` in its stack
# file), and add these labels under `deploy`:
#
#   labels:
#   - traefik.enable=true
#   - traefik.http.routers.NAME.rule=Host(`www.example.org`)
#   - traefik.http.routers.NAME.tls.certresolver=letsencrypt
#   - traefik.http.services.NAME.loadbalancer.server.port=80

version: "3.12"

services:
  traefik:
    image: traefik:v3
    command:
      - --providers.swarm=true
      - --providers.swarm.exposedByDefault=false
      - --providers.swarm.network=proxy
      # With the default, visitors get errors for up to 15 seconds after a task has moved.
      - --providers.swarm.refreshSeconds=2
      - --entryPoints.web.address=:80
      - --entryPoints.web.http.redirections.entryPoint.to=websecure
      - --entryPoints.websecure.address=:443
      - --certificatesResolvers.letsencrypt.acme.email=${ACME_EMAIL:?set ACME_EMAIL to your mail address}
      - --certificatesResolvers.letsencrypt.acme.storage=/certificates/acme.json
      - --certificatesResolvers.letsencrypt.acme.httpChallenge.entryPoint=web
      - --ping=true
    volumes:
      - "certificates:/certificates"
      # Traefik finds the services through Docker's socket. An attacker who controls Traefik controls the
      # whole Swarm.
      - type: bind
        source: /var/run/docker.sock
        target: /var/run/docker.sock
        read_only: true
    networks: [proxy]
    ports: ["80:80", "443:443"]
    healthcheck:
      test: "traefik healthcheck --ping"
      start_interval: 1s
      interval: 20s
      timeout: 10s
      retries: 3
      start_period: 1m
    stop_grace_period: 30s
    deploy:
      # Only one instance, because it stores the certificates in one file.
      replicas: 1
      placement: { constraints: ["node.role == manager"] }
      update_config: { order: stop-first, failure_action: rollback }
      rollback_config: { order: stop-first }
      restart_policy: { condition: any, delay: 1s }
      resources:
        limits: { memory: 192M }
        reservations: { memory: 48M }

  # Keeps the network and the image ready on each node: see README.md.
  anchor:
    image: traefik:v3
    entrypoint: ["sleep", "3650d"]
    stop_signal: SIGKILL
    networks: [proxy]
    deploy:
      mode: global
      update_config: { order: stop-first }
      restart_policy: { condition: any }
      resources:
        limits: { memory: 16M }

networks:
  proxy:
    name: proxy
    attachable: true

volumes:
  certificates:
    driver: bramble
    driver_opts: { size: 100M, mode: "0700", exclusive: "true" }
