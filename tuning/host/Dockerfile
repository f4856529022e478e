# Builds a drop-in replacement for the etcd image. It contains Kontiki under the name `etcd`, together with
# etcd's own etcdctl and etcdutl. Run this command in the root of a checkout:
#
#   git archive HEAD | docker build -t registry.example.com/etcd:3.7.2 -f tuning/host/Dockerfile -
FROM rust:1.95-trixie AS build
WORKDIR /kontiki
COPY . .
RUN cargo build --release --locked --package kontiki

FROM debian:trixie-slim
COPY --from=gcr.io/etcd-development/etcd:v3.7.2 /usr/local/bin/etcdctl /usr/local/bin/etcdutl /usr/local/bin/
COPY --from=build /kontiki/target/release/kontiki /usr/local/bin/
RUN ln -s kontiki /usr/local/bin/etcd
WORKDIR /var/lib/etcd
EXPOSE 2379 2380
CMD ["etcd"]
