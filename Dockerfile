# Builds the image of `make image` from source, on any system with BuildKit: docker build -t rangedb:local .

# Needs Rust, g++, make and Bash, and either libclang or apt.
ARG BUILD_IMAGE=rust:1.100.1-bookworm
# Any other than scratch brings its own glibc and libgcc, which must be as new as those of BUILD_IMAGE.
ARG BASE_IMAGE=scratch

FROM ${BUILD_IMAGE} AS build
RUN ldconfig -p | grep -q 'libclang[-.0-9]*\.so' || \
    { apt-get update && apt-get install -y --no-install-recommends libclang-dev; }
WORKDIR /source
COPY . .
# Cargo compares the times of files, and the cache may come from a newer checkout.
RUN find . -type f -exec touch {} +
# The image has no debug information.
ENV CARGO_TARGET_DIR=/target CARGO_PROFILE_RELEASE_DEBUG=false CARGO_PROFILE_RELEASE_SPLIT_DEBUGINFO=off
RUN --mount=type=cache,id=rangedb-target,target=/target,sharing=locked \
    --mount=type=cache,id=rangedb-crates,target=/usr/local/cargo/registry,sharing=locked \
    deploy/build.sh && mkdir /programs && cd /target/release && \
    cp rangedb-cli rangedb-placement rangedb-storage-node rangedb-gateway /programs/

FROM build AS files
ARG BASE_IMAGE
RUN deploy/image-files.sh /files.tar "$BASE_IMAGE" /programs/rangedb-cli && mkdir /files && tar -xf /files.tar -C /files

FROM ${BASE_IMAGE}
COPY --from=files /files /
# deploy/image-archive.sh reads these four lines.
USER 65532:65532
ENV PATH=/usr/bin
WORKDIR /data
ENTRYPOINT ["/usr/bin/rangedb-entrypoint"]
