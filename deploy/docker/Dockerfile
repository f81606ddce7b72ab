# The image: weir, the libraries that it is linked with, the public CAs, and nothing else.
#
#   docker build --tag weir --file deploy/docker/Dockerfile .
#
# BUILDER has Rust, a C compiler, ldd and ca-certificates. One that has the files of the image
# already, in /image, builds nothing: for machines without the internet (deploy/docker/image-files).
ARG BUILDER=rust:1.100-bookworm
FROM ${BUILDER} AS build
COPY . /src
RUN [ -d /image ] || { \
        cd /src && cargo install --locked --path node --root /usr/local && \
        sh deploy/docker/image-files /usr/local/bin/weir /image; \
    }

FROM scratch
LABEL org.opencontainers.image.title="Weir" \
      org.opencontainers.image.description="Replicated cache server for BuildStream" \
      org.opencontainers.image.licenses="Apache-2.0"
COPY --from=build /image/system /
COPY --from=build --chown=1000:1000 /image/own /
USER 1000:1000
WORKDIR /home/weir
ENV WEIR_CONFIG=/etc/weir/weir.toml \
    WEIR_CREATE=true \
    WEIR_MARK=/var/lib/weir-created/mark
EXPOSE 8980 8981
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["/usr/bin/weir", "ready"]
ENTRYPOINT ["/usr/bin/weir"]
CMD ["serve"]
