# The static binary, a configuration file and an empty data directory. `make image` builds the binary and then this file.

# There is no shell to run mkdir, but WORKDIR creates a directory.
FROM scratch AS empty
WORKDIR /empty

FROM scratch
# A new named volume inherits this directory's owner.
COPY --from=empty --chown=65532:65532 /empty /var/lib/posthouse
COPY --chown=65532:65532 posthouse.yaml /etc/posthouse/
COPY posthouse /usr/local/bin/
USER 65532:65532
ENV POSTHOUSE_CONFIG=/etc/posthouse/posthouse.yaml
VOLUME /var/lib/posthouse
EXPOSE 5671 5672 7100 7101 8672 9672
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["posthouse", "health"]
ENTRYPOINT ["posthouse"]
CMD ["serve"]
