//! Well-known servers as images, from Debian's packages.
//!
//! They behave as Docker's official images do: an entrypoint starts as root, prepares the data and changes to a user
//! whose number the host does not share. The goal files of `examples/images/` run on either.

use std::{fs, process::Command};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use weft_rig::command::output;

use super::layer::{Layer, LayerBuilder, MERGED};

const PATH: &str = "PATH=/usr/local/bin:/usr/sbin:/usr/bin";
const ENTRYPOINT: &str = "usr/local/bin/docker-entrypoint.sh";
/// The number of the databases' user and group.
const OWNER: u64 = 999;

const NGINX_CONF: &str = "user nginx;
pid /run/nginx.pid;
error_log /var/log/nginx/error.log notice;
events {}
http {
  access_log /var/log/nginx/access.log;
  include /etc/nginx/conf.d/*.conf;
}
";
const NGINX_SITE: &str = "server { listen 80; listen [::]:80; root /usr/share/nginx/html; }\n";

const PLAIN_ENTRYPOINT: &str = "#!/bin/sh\nexec \"$@\"\n";

const PROXY_ENTRYPOINT: &str = r#"#!/bin/sh -e
echo "server { listen 80; location / { proxy_pass http://$API_HOST:$API_PORT/; } }" >/etc/nginx/conf.d/default.conf
exec "$@"
"#;

const REDIS_ENTRYPOINT: &str = r#"#!/bin/sh -e
case "$1" in -*) set -- redis-server "$@" ;; esac
if [ "$1" = redis-server ] && [ "$(id -u)" = 0 ]; then
    chown -R redis .
    exec setpriv --reuid redis --regid redis --clear-groups "$@"
fi
exec "$@"
"#;

const POSTGRES_ENTRYPOINT: &str = r#"#!/bin/sh -e
case "$1" in -*) set -- postgres "$@" ;; esac
if [ "$(id -u)" = 0 ]; then
    [ -z "$POSTGRES_PASSWORD_FILE" ] || export POSTGRES_PASSWORD="$(cat "$POSTGRES_PASSWORD_FILE")"
    mkdir -p "$PGDATA"
    chown -R postgres "$PGDATA"
    exec setpriv --reuid postgres --regid postgres --clear-groups "$0" "$@"
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    echo "$POSTGRES_PASSWORD" >/run/postgresql/password
    initdb --username=postgres --auth=trust ${POSTGRES_PASSWORD:+--pwfile=/run/postgresql/password}
    echo "listen_addresses = '*'" >>"$PGDATA/postgresql.conf"
    echo "host all all all ${POSTGRES_HOST_AUTH_METHOD:-scram-sha-256}" >>"$PGDATA/pg_hba.conf"
fi
exec "$@"
"#;

const MOSQUITTO_ENTRYPOINT: &str = r#"#!/bin/sh -e
[ ! -d /mosquitto ] || chown -R mosquitto /mosquitto
exec "$@"
"#;
const PHP_ENTRYPOINT: &str = r#"#!/bin/sh -e
[ -e /var/www/site/index.php ] || cp /usr/src/index.php /var/www/site/
exec "$@"
"#;
const PHP_CONF: &str = "[global]
error_log = /proc/self/fd/2
[www]
user = www
listen = 9000
pm = static
pm.max_children = 2
";
/// Without `display_errors` it answers 500 while the database starts. After a reboot PHP does not wait for that, as under Docker.
const PHP_PAGE: &str = "<?php
ini_set('display_errors', '0');
$db = new mysqli('db', 'app', 'app', 'app');
$db->query('update visits set n = n + 1');
echo $db->query('select n from visits')->fetch_column();
";

#[derive(Clone, Debug)]
pub(crate) struct Image {
    pub(crate) architecture: String,
    /// The `config` object of an OCI image configuration.
    pub(crate) config: Value,
    pub(super) layers: Vec<Layer>,
}

impl Image {
    /// An archive in the format of `docker save`.
    pub(crate) fn archive(&self, name: &str) -> Result<Vec<u8>> {
        let ids: Vec<_> = self.layers.iter().map(|it| &it.diff_id).collect();
        let rootfs = json!({ "type": "layers", "diff_ids": ids });
        let config = json!({ "architecture": self.architecture, "os": "linux", "config": self.config, "rootfs": rootfs });
        let manifest = json!([{ "Config": "config.json", "RepoTags": [name], "Layers": ids }]);
        let documents = [("config.json", config), ("manifest.json", manifest)];
        let documents = documents.map(|(path, it)| (path, it.to_string().into_bytes()));
        let layers = self.layers.iter().map(|it| (&*it.diff_id, it.blob.clone()));
        let mut archive = tar::Builder::new(Vec::new());
        for (path, content) in layers.chain(documents) {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            archive.append_data(&mut header, path, &content[..])?;
        }
        Ok(archive.into_inner()?)
    }

    /// Puts `top` on the base that all images share.
    fn new(top: Layer, mut config: Value) -> Result<Self> {
        config["Entrypoint"] = json!(["docker-entrypoint.sh"]);
        Ok(Self {
            architecture: output(Command::new("dpkg").arg("--print-architecture"))?,
            config,
            layers: vec![base()?, top],
        })
    }
}

fn base() -> Result<Layer> {
    let packages = ["coreutils", "dash", "grep", "libc-bin", "util-linux"];
    let mut layer = LayerBuilder::default().packages(&packages)?;
    for folder in MERGED {
        layer = layer.link(folder, &format!("usr/{folder}"));
    }
    let layer = layer.directory("tmp", 0o1777, 0).directory("run", 0o755, 0);
    let layer = layer.link("var/run", "/run").link("usr/bin/sh", "dash");
    layer.pack("gzip")
}

/// A layer with a server's packages, its user and its entrypoint.
fn server(packages: &[&str], user: &str, entrypoint: &str) -> Result<LayerBuilder> {
    let users = format!("root:x:0:0::/root:/bin/sh\n{user}:x:{OWNER}:{OWNER}::/:/bin/sh\n");
    let groups = format!("root:x:0:\n{user}:x:{OWNER}:\n");
    let layer = LayerBuilder::default().packages(packages)?;
    let layer = layer.file("etc/passwd", 0o644, &users);
    let layer = layer.file("etc/group", 0o644, &groups);
    Ok(layer.file(ENTRYPOINT, 0o755, entrypoint))
}

/// BusyBox as the only layer, with `page` as `/www/index.html`.
pub(crate) fn busybox(page: &str) -> Result<Image> {
    let layer = LayerBuilder::default().packages(&["busybox-static"])?;
    Ok(Image {
        architecture: output(Command::new("dpkg").arg("--print-architecture"))?,
        config: json!({ "Env": [PATH], "Cmd": ["busybox", "httpd", "-f", "-h", "/www"], "StopSignal": "SIGKILL" }),
        layers: vec![layer.file("www/index.html", 0o644, page).pack("gzip")?],
    })
}

/// BusyBox with the script `puppet`, the user `app`, and folders for volumes to start from.
pub(crate) fn puppet(script: &str, config: Value) -> Result<Image> {
    let users = "root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\n";
    let groups = "root:x:0:\napp:x:1000:\nstaff:x:50:app\n";
    let layer = LayerBuilder::default()
        .packages(&["busybox-static"])?
        .link("bin", "usr/bin")
        .link("usr/bin/sh", "busybox")
        .link("usr/bin/test", "busybox")
        .file("usr/bin/puppet", 0o755, script)
        .file("etc/passwd", 0o644, users)
        .file("etc/group", 0o644, groups)
        .file("seeded/notes.txt", 0o666, "image\n")
        .directory("seeded", 0o755, 1000)
        .directory("state", 0o750, 1000)
        .directory("scratch", 0o777, 0)
        .directory("tmp", 0o1777, 0);
    Ok(Image {
        architecture: output(Command::new("dpkg").arg("--print-architecture"))?,
        config,
        layers: vec![layer.pack("gzip")?],
    })
}

pub(crate) fn nginx() -> Result<Image> {
    let layer = server(&["nginx"], "nginx", PLAIN_ENTRYPOINT)?
        .file("etc/nginx/nginx.conf", 0o644, NGINX_CONF)
        .file("etc/nginx/conf.d/default.conf", 0o644, NGINX_SITE)
        .file(
            "usr/share/nginx/html/index.html",
            0o644,
            "Welcome to nginx!\n",
        )
        .directory("var/lib/nginx", 0o755, 0)
        .link("var/log/nginx/access.log", "/dev/stdout")
        .link("var/log/nginx/error.log", "/dev/stderr");
    let command = ["nginx", "-g", "daemon off;"];
    let config = json!({ "Env": [PATH], "Cmd": command, "StopSignal": "SIGQUIT" });
    Image::new(layer.pack("gzip")?, config)
}

/// nginx as a proxy for `$API_HOST:$API_PORT`.
pub(crate) fn proxy() -> Result<Image> {
    let mut image = nginx()?;
    let layer = LayerBuilder::default().file(ENTRYPOINT, 0o755, PROXY_ENTRYPOINT);
    image.layers.push(layer.pack("gzip")?);
    Ok(image)
}

/// Python with `tests/imports/visits.py`.
pub(crate) fn visits() -> Result<Image> {
    let python = fs::read_link("/usr/bin/python3").context("Python is not installed")?;
    let python = python.to_string_lossy();
    let own = ["*-minimal", "lib*-minimal", "lib*-stdlib"].map(|it| it.replace('*', &python));
    let packages = [
        &own[0],
        &own[1],
        &own[2],
        "python3-minimal",
        "python3-psycopg2",
    ];
    let source = include_str!("../../../tests/imports/visits.py");
    let layer = server(&packages, "app", PLAIN_ENTRYPOINT)?.file("app/visits.py", 0o644, source);
    let config =
        json!({ "Env": [PATH], "Cmd": ["python3", "/app/visits.py"], "StopSignal": "SIGINT" });
    Image::new(layer.pack("zstd")?, config)
}

pub(crate) fn redis() -> Result<Image> {
    let layer = server(&["redis-server", "redis-tools"], "redis", REDIS_ENTRYPOINT)?;
    let config = json!({ "Env": [PATH], "Cmd": ["redis-server"], "WorkingDir": "/data", "Volumes": { "/data": {} } });
    Image::new(layer.directory("data", 0o755, OWNER).pack("gzip")?, config)
}

pub(crate) fn postgres() -> Result<Image> {
    let newest = fs::read_dir("/usr/lib/postgresql")?.flatten();
    let newest = newest.map(|entry| entry.file_name()).max();
    let version = newest.context("PostgreSQL is not installed")?;
    let version = version.display();
    let packages = ["postgresql", "postgresql-client"].map(|name| format!("{name}-{version}"));
    let packages = [&packages[0], &packages[1], "tzdata"];
    let layer = server(&packages, "postgres", POSTGRES_ENTRYPOINT)?
        .directory("var/lib/postgresql", 0o1777, OWNER)
        .directory("run/postgresql", 0o3777, OWNER);
    let env = [
        format!("{PATH}:/usr/lib/postgresql/{version}/bin"),
        "PGDATA=/var/lib/postgresql/data".to_owned(),
    ];
    let config = json!({ "Env": env, "Cmd": ["postgres"], "StopSignal": "SIGINT" });
    Image::new(layer.pack("zstd")?, config)
}

/// MariaDB without a first start: it serves only a database that exists.
pub(crate) fn mariadb() -> Result<Image> {
    let layer = server(
        &["mariadb-server-core", "mariadb-client-core"],
        "mysql",
        PLAIN_ENTRYPOINT,
    )?;
    let command = [
        "mariadbd",
        "--user=mysql",
        "--datadir=/var/lib/mysql",
        "--socket=/tmp/mysql.sock",
        "--skip-name-resolve",
        "--innodb-log-file-size=8M",
    ];
    Image::new(
        layer.pack("zstd")?,
        json!({ "Env": [PATH], "Cmd": command }),
    )
}

/// PHP-FPM with a page that counts its visits in MariaDB. As WordPress does, it fills `/var/www/site` at its first start.
pub(crate) fn php() -> Result<Image> {
    let version = output(Command::new("phpquery").arg("-V"))?;
    let version = version.lines().next().context("PHP is not installed")?;
    let packages = ["fpm", "mysql", "common"].map(|it| format!("php{version}-{it}"));
    let layer = server(
        &[&packages[0], &packages[1], &packages[2], "tzdata"],
        "www",
        PHP_ENTRYPOINT,
    )?
    .file("usr/src/index.php", 0o644, PHP_PAGE)
    .file("etc/fpm.conf", 0o644, PHP_CONF);
    let command =
        format!("php-fpm{version} -F -y /etc/fpm.conf -d extension=mysqlnd -d extension=mysqli");
    let config = json!({ "Env": [PATH], "Cmd": Vec::from_iter(command.split(' ')) });
    Image::new(layer.pack("zstd")?, config)
}

pub(crate) fn mosquitto() -> Result<Image> {
    let layer = server(
        &["mosquitto", "mosquitto-clients"],
        "mosquitto",
        MOSQUITTO_ENTRYPOINT,
    )?;
    let command = ["mosquitto", "-c", "/mosquitto/config/mosquitto.conf"];
    Image::new(
        layer.pack("zstd")?,
        json!({ "Env": [PATH], "Cmd": command }),
    )
}

pub(crate) fn caddy() -> Result<Image> {
    let layer = server(&["caddy"], "caddy", PLAIN_ENTRYPOINT)?;
    let command = [
        "caddy",
        "run",
        "--config",
        "/etc/caddy/Caddyfile",
        "--adapter",
        "caddyfile",
    ];
    let config = json!({ "Env": [PATH, "XDG_DATA_HOME=/data"], "Cmd": command });
    Image::new(layer.pack("zstd")?, config)
}
