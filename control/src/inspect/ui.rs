//! `weft ui`: serves the console on the loopback, and forwards its requests with the CLI's identity.

mod proxy;

use std::{
    env,
    net::{Ipv4Addr, TcpListener},
    os::unix::process::CommandExt,
    process::{Command, Stdio},
    sync::{Arc, mpsc},
    thread,
};

use anyhow::Context;
use axum::{routing::any, serve::ListenerExt};
use clap::Args;
use tokio_util::sync::CancellationToken;
use weft_console::local;

use self::proxy::Proxy;
use crate::{
    client::{Leads, runtime},
    daemon::{ASSETS, end_on_signal},
    terminal,
};

#[derive(Debug, Args)]
pub(crate) struct Ui {
    /// Print the login link without opening a browser.
    #[arg(long)]
    no_open: bool,
    /// The port to listen on at 127.0.0.1; a free one by default.
    #[arg(long)]
    port: Option<u16>,
    /// Connect to the leads from inside this lab; set by weft lab ui.
    #[arg(long, hide = true)]
    inside_lab: Option<String>,
    #[command(flatten)]
    leads: Leads,
}

impl Ui {
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let port = self.port.unwrap_or(0);
        // The listener and the browser stay in the caller's network namespace.
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).with_context(|| {
            format!("failed to listen on 127.0.0.1:{port} (choose another --port)")
        })?;
        let (links, received) = mpsc::channel::<String>();
        thread::spawn(move || {
            for (index, link) in received.iter().enumerate() {
                if let Err(error) = terminal::write(&format!("{link}\n")) {
                    eprintln!("warning: {error:#}");
                }
                if index == 0 {
                    eprintln!("serving the console until Ctrl-C; each link logs in once");
                    if !self.no_open {
                        thread::spawn(move || open_browser(&link));
                    }
                }
            }
        });
        let run = || runtime()?.block_on(serve(self.leads, listener, links));
        match &self.inside_lab {
            Some(lab) => weft_lab::inside_wan(lab, run)?,
            None => run(),
        }
    }
}

async fn serve(
    leads: Leads,
    listener: TcpListener,
    links: mpsc::Sender<String>,
) -> anyhow::Result<()> {
    let proxy = Arc::new(Proxy::connect(leads).await?);
    let shutdown = CancellationToken::new();
    end_on_signal(shutdown.clone())?;
    let api = any(proxy::forward).with_state(proxy.clone());
    let routes = local::routes(listener.local_addr()?, ASSETS, api, move |link| {
        drop(links.send(link))
    });
    listener.set_nonblocking(true)?;
    // Tuning is best effort.
    let listener =
        tokio::net::TcpListener::from_std(listener)?.tap_io(|tcp| drop(tcp.set_nodelay(true)));
    tokio::select! {
        served = axum::serve(listener, routes).into_future() => served.context("failed to serve the console"),
        never = proxy.monitor() => match never {},
        () = shutdown.cancelled() => Ok(()),
    }
}

fn open_browser(link: &str) {
    let chosen = env::var_os("BROWSER").filter(|it| !it.is_empty());
    let program = chosen.unwrap_or_else(|| "xdg-open".into());
    let opened = Command::new(&program)
        .arg(link)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        // Ctrl-C must not close the browser.
        .process_group(0)
        .status();
    if !opened.is_ok_and(|status| status.success()) {
        eprintln!(
            "failed to start a browser with {}: open the link yourself",
            program.display()
        );
    }
}
