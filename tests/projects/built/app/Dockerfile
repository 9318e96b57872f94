FROM scratch
COPY bin /bin
ARG RELEASE
ENV RELEASE=$RELEASE PATH=/bin
STOPSIGNAL SIGKILL
CMD ["busybox", "httpd", "-f", "-h", "/bin"]
