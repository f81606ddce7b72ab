# One node with TLS: anyone may pull, and CI pushes with a client certificate.
#
#   NAME=cache.example.com docker compose up --detach
#
# NAME is the host name in client URLs.

services:
  weir:
    image: weir
    # Otherwise each new container has a different host name, and the node logs a warning.
    hostname: cache
    restart: unless-stopped
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    # Port 8982 is the dashboard, reachable only from this machine.
    ports: ["8980:8980", "127.0.0.1:8982:8982"]
    environment:
      WEIR_LISTEN__ADMIN: 0.0.0.0:8982
      WEIR_ADVERTISE__CLIENT: "${NAME:-localhost}:8980"
      WEIR_TLS__CLIENT_CA: /certs/ca.pem
      WEIR_TLS__CLIENT_CRL: /certs/crl.pem
      WEIR_ACCESS: /etc/weir/access.toml
    volumes:
      - data:/var/lib/weir
      - certs:/certs:ro
      - ./access.toml:/etc/weir/access.toml:ro
    depends_on:
      certs:
        condition: service_completed_successfully

  # Creates the client CA and CI's certificate.
  certs:
    image: weir
    command: certs client ci --keep
    read_only: true
    cap_drop: [ALL]
    volumes: ["certs:/certs"]

volumes:
  data:
  certs:
