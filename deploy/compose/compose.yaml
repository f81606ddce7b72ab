# One node of a production cluster. This file is the same on every machine; .env beside it has
# what differs, and any other WEIR_SECTION__KEY variable. Run prepare-machine first. See
# docs/operations/deploy.md.
#
# Docker never retries a container that it could not start. So starting this one needs neither the
# volume nor an address, and the node waits for them itself.

services:
  weir:
    image: ${IMAGE:?set it in .env}
    container_name: weir
    hostname: ${WEIR_NODE__NAME:?set it in .env}
    restart: unless-stopped
    # Docker's default of 10 s would leave no margin for the node's own shutdown.
    stop_grace_period: 20s
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    # Unlike the default driver, this one rotates the log.
    logging: {driver: local}
    # Unlike published ports, this shows the node the address of every client, and leaves the
    # machine's firewall in charge.
    network_mode: host
    volumes:
      # With rslave, the container also sees a volume that is mounted after it has started.
      - /srv/weir:/var/lib/weir:rslave
      - /etc/weir:/run/secrets:ro
    env_file: .env
    environment:
      # On an empty volume, the node waits for `weir init` or a join token.
      - WEIR_JOIN_ONLY=true
      - WEIR_JOIN_TOKEN=${WEIR_JOIN_TOKEN:-}
      - WEIR_LISTEN__CLIENT=${WEIR_LISTEN__CLIENT:-[::]:443}
      - WEIR_LISTEN__PEER=${PRIVATE_ADDRESS:?set it in .env}:8981
      # Keeps a cluster of version 1.4 closed through its upgrade. Later, only the access rules decide.
      - WEIR_PRIVATE=${WEIR_PRIVATE:-true}
      # Metrics, the dashboard and admin commands are served on port 443, to credentials only.
      - WEIR_LISTEN__PUBLIC_ADMIN=${WEIR_LISTEN__PUBLIC_ADMIN-true}
