# Tomcat as Debian packages it (apt install tomcat10), with one page: a Java program that takes a while to start.
apiVersion: weft.dev/v1alpha1
kind: MeshApplication
metadata: { name: shop }
spec:
  services:
    - name: tomcat
      # Command, user and variables as in Debian's systemd unit.
      command: [sh, /usr/libexec/tomcat10/tomcat-start.sh]
      user: tomcat
      env:
        CATALINA_HOME: /usr/share/tomcat10
        CATALINA_BASE: /var/lib/tomcat10
        CATALINA_TMPDIR: /tmp
        JAVA_OPTS: -Djava.awt.headless=true -Xmx128m
      ports: [{ name: http, port: 80, targetPort: 8080 }]
      # What Tomcat writes to; without volumes it would be the package's own directories.
      volumes:
        - { name: webapps, mountPath: /var/lib/tomcat10/webapps, emptyDir: {} }
        - { name: log, mountPath: /var/log/tomcat10, emptyDir: {} }
      files:
        - path: /var/lib/tomcat10/webapps/ROOT/index.jsp
          content: |
            <%= request.getLocalAddr() %> release 1
        # Each instance compiles its own page, in its private /tmp.
        # To look through Tomcat's own libraries for tags, which the page does not use, takes a third of the start.
        - path: /var/lib/tomcat10/webapps/ROOT/META-INF/context.xml
          content: <Context workDir="/tmp/work"><JarScanner scanClassPath="false"/></Context>
      # The port is open before the page is compiled; users come when it answers.
      readiness: { httpGet: { path: /, port: http }, timeoutSeconds: 10 }
      startupSeconds: 120
      replicas: 1
      requests: { cpu: 500m, memory: 512Mi }
      policies: [balanced, closest, sticky]
