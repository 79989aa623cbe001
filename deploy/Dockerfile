# The image of `scripts/image`, for those who have Docker:
#   docker build -f deploy/Dockerfile -t ebbtide:0.1.0 .
FROM golang:1.26 AS go

FROM rust:1.95 AS build
COPY --from=go /usr/local/go /usr/local/go
ENV PATH=/usr/local/go/bin:$PATH
WORKDIR /ebbtide
COPY . .
RUN scripts/image

FROM scratch
COPY --from=build /ebbtide/target/image /
ENV PATH=/bin HOME=/
USER 7400:7400
CMD ["ebb", "--help"]
