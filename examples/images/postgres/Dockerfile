FROM debian:12
RUN apt-get update && apt-get install -y --no-install-recommends postgresql && rm -rf /var/lib/apt/lists/*
ENV PATH=/usr/lib/postgresql/15/bin:$PATH
ENV PGDATA=/var/lib/postgresql/data
COPY entrypoint.sh /
ENTRYPOINT ["sh", "-e", "/entrypoint.sh"]
STOPSIGNAL SIGINT
CMD ["postgres"]
