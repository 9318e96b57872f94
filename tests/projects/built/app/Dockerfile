FROM scratch AS release1
COPY bin /bin
ENV RELEASE=1 PATH=/bin
STOPSIGNAL SIGKILL
CMD ["busybox", "httpd", "-f", "-h", "/bin"]

FROM release1 AS release2
ENV RELEASE=2
