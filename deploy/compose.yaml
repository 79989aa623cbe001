# A cache for S3 tools, in a container without privileges (docs/use/GATEWAY.md):
#   EBB_BUCKET=s3://my-bucket docker compose -f deploy/compose.yaml up --detach --wait
# Docker's default seccomp profile forbids io_uring, so the data node uses threads.
name: ebbtide

services:
  ebb:
    image: ebbtide:0.3.0
    build: {context: .., dockerfile: deploy/Dockerfile}
    command:
    - ebb
    - up
    - --bucket=${EBB_BUCKET:?set it to s3://BUCKET}
    - --size=${EBB_SIZE:-10GiB}
    - --nodes=1
    - --config=/tuning.toml
    # A variable without a value comes from your shell, if it is set there.
    environment:
      EBB_DIR: /state/cluster
      AWS_ACCESS_KEY_ID:
      AWS_SECRET_ACCESS_KEY:
      AWS_SESSION_TOKEN:
      AWS_REGION:
      AWS_ENDPOINT_URL:
    configs: [{source: tuning, target: /tuning.toml}]
    # It has the only copy of a write until the bucket has it.
    volumes: ["state:/state"]
    ports: ["127.0.0.1:9000:9000"]
    healthcheck: {test: [CMD, ebb, status], interval: 10s, start_period: 3m}
    # `ebb up` writes all data to the bucket before it stops the servers.
    stop_grace_period: 5m
    init: true
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]

configs:
  tuning: {file: compose-tuning.toml}

volumes:
  state:
