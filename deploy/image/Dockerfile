# The static binary, a configuration file, licences and an empty data directory. Run ./build or `make image`, which prepare them.
FROM scratch
# The directory that ./prepare has written.
ARG FILES=generated
LABEL org.opencontainers.image.source=https://github.com/posthouse/posthouse
# A new named volume inherits this directory's owner.
COPY --chown=65532:65532 $FILES/empty /var/lib/posthouse
COPY --chown=65532:65532 $FILES/posthouse.yaml /etc/posthouse/
COPY $FILES/licenses /usr/share/licenses/posthouse
USER 65532:65532
ENV POSTHOUSE_CONFIG=/etc/posthouse/posthouse.yaml
VOLUME /var/lib/posthouse
EXPOSE 5671 5672 7100 7101 8672 9672
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["posthouse", "health"]
ENTRYPOINT ["posthouse"]
CMD ["serve"]
COPY posthouse /usr/local/bin/
