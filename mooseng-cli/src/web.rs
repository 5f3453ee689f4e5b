//! `mooseng web`: serves the read-only web view of a cluster.

mod access;
mod cache;
mod query;
mod routes;
mod tabs;
mod withhold;

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use mooseng_env::http::HttpServer;
use mooseng_env::nonce;
use mooseng_env::secret::Secret;
use mooseng_types::address::{Address, AddressError};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use self::access::Access;
use crate::admin::{self, Masters};
use crate::exit::Exit;
use crate::monitor::{Monitor, Schedule};
use crate::{Target, output};

const DEFAULT_PORT: u16 = 9414;

/// Arguments of `web`.
#[derive(Debug, Args)]
pub(crate) struct WebArgs {
    /// Address to listen on; any but loopback needs a token [default: 127.0.0.1:9414, or a free port]
    #[arg(long, env = "MOOSENG_WEB_LISTEN", value_name = "ADDR", value_parser = address)]
    listen: Option<Address>,
    /// Require the token in this file, which is created if it is missing [default: a new token at each start]
    #[arg(long, env = "MOOSENG_WEB_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
}

fn address(text: &str) -> Result<Address, AddressError> {
    Address::parse(text, DEFAULT_PORT)
}

pub(crate) fn run(target: &Target, args: &WebArgs) -> anyhow::Result<ExitCode> {
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let masters = admin::masters(target)?;
    let listener = match &args.listen {
        Some(address) => mooseng_env::listener::bind_host(&address.to_string())
            .with_context(|| format!("cannot listen on {address}; choose another address with --listen"))?,
        None => listen_on_loopback(DEFAULT_PORT)?,
    };
    let bound = listener.local_addr()?;
    let is_loopback = bound.ip().to_canonical().is_loopback();
    let host = if bound.ip().is_unspecified() {
        format!("{}:{}", mooseng_env::host::name(), bound.port())
    } else {
        bound.to_string()
    };
    let url = format!("http://{host}/");
    let (access, announcement) = if let Some(path) = &args.token_file {
        (Access::Token(load_token(path)?), format!("{url} with the token in {}", output::path(path)))
    } else {
        let (token, link) = new_token(&url);
        if is_loopback {
            (Access::Local(token), format!("{url}\nwith paths at {link}"))
        } else {
            (Access::Token(token), link)
        }
    };
    let data = if target.master.is_empty() { target.data.as_deref() } else { None };
    let _server = serve(listener, masters, data, access, Schedule::Always)?;
    format!("web view at {announcement}").lines().for_each(output::line);
    if !is_loopback {
        output::note(
            "the connection is not encrypted; on an untrusted network, use a TLS proxy or an SSH tunnel",
        );
    }
    // The server runs on its own threads until a signal arrives.
    signals.forever().next();
    Ok(Exit::Done.into())
}

/// The running view of `mooseng up`.
#[derive(Debug)]
pub(crate) struct Local {
    pub(crate) url: String,
    /// The URL with the token.
    pub(crate) link: String,
    _server: HttpServer,
}

/// Serves the view of `mooseng up` on loopback. It asks the cluster nothing until a browser does.
pub(crate) fn serve_on_demand(masters: Masters, data: &Path, port: u16) -> anyhow::Result<Local> {
    let listener = listen_on_loopback(port)?;
    let url = format!("http://{}/", listener.local_addr()?);
    let (token, link) = new_token(&url);
    let server = serve(listener, masters, Some(data), Access::Local(token), Schedule::OnVisits)?;
    Ok(Local { url, link, _server: server })
}

fn serve(
    listener: TcpListener,
    masters: Masters,
    data: Option<&Path>,
    access: Access,
    schedule: Schedule,
) -> anyhow::Result<HttpServer> {
    let monitor = Monitor::start(masters, routes::INTERVAL, schedule).context("start the monitor")?;
    let router = routes::router(monitor, access, admin::client_credentials(data));
    HttpServer::start("web", listener, router).context("start the web server")
}

/// Returns a random token, and a link that carries it.
fn new_token(url: &str) -> (Secret, String) {
    let token = Secret::take(&mut nonce());
    let digits = hex_simd::encode_to_string(token.bytes(), hex_simd::AsciiCase::Lower);
    (token, format!("{url}#token={digits}"))
}

/// Takes `port`, or else any free one.
fn listen_on_loopback(port: u16) -> anyhow::Result<TcpListener> {
    let bind = |port: u16| TcpListener::bind((Ipv4Addr::LOCALHOST, port));
    bind(port).or_else(|_| bind(0)).context("listen on 127.0.0.1")
}

fn load_token(path: &Path) -> anyhow::Result<Secret> {
    if !path.try_exists().with_context(|| format!("read {}", output::path(path)))? {
        Secret::take(&mut nonce()).save(path).with_context(|| format!("create {}", output::path(path)))?;
    }
    let remedy = "name a file that does not exist yet, and it is created with a new token";
    Secret::load(path, remedy).map_err(|error| Exit::Usage.error(error.into()))
}
