# The image of `scripts/image`, for those who have Docker:
#   docker build -f deploy/Dockerfile -t ebbtide:0.3.0 .
FROM golang:1.26 AS go

FROM rust:1.100 AS build
COPY --from=go /usr/local/go /usr/local/go
ENV PATH=/usr/local/go/bin:$PATH
WORKDIR /ebbtide
COPY . .
RUN scripts/image && mkdir /state

FROM scratch
COPY --from=build /ebbtide/target/image /
# For compose.yaml: a new volume gets the owner of the directory on which it is mounted.
COPY --from=build --chown=7400:7400 /state /state
ENV PATH=/bin HOME=/
USER 7400:7400
CMD ["ebb", "--help"]
