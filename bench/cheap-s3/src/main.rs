//! A stand-in for S3 that costs almost no processor time. It is only for measurements.
//!
//! It has one bucket, in memory, under any name. It checks no signature, so it listens only on
//! loopback. It keeps uploads of up to 1 MiB. Larger ones are dropped, and read back as noise.
//! Nothing bounds the number of its objects.
//!
//! `server` counts a request, and delays it. `reads`, `listing` or `writes` replies from `bucket`.
//! `link` paces the bodies in both directions. These requests control a measurement:
//!
//! | request | effect |
//! |---|---|
//! | `POST /_noise?prefix=a/&count=9&bytes=100&directories=2` | makes objects of noise |
//! | `GET /_counts` | the requests and bytes of each kind, since the start |
//! | `GET /_peaks` | the most requests of each kind in flight, since the last such call |

mod bucket;
mod link;
mod listing;
mod messages;
mod reads;
mod server;
mod writes;

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::TcpSocket;

use crate::link::Link;
use crate::server::Server;

const USAGE: &str = "usage: ebb-cheap-s3 [--port N] [--delay-ms 25] [--mb-per-s 90]
It prints its URL. The rate is that of each connection.";
/// A client may open hundreds of connections at once, and a dropped one is repeated after 1 s.
const BACKLOG: u32 = 4096;

fn parse_options(mut words: impl Iterator<Item = String>) -> Option<(u16, Link)> {
    let (mut port, mut delay_ms, mut mb_per_s) = (0, 25u32, 90u32);
    while let Some(name) = words.next() {
        let value = words.next()?;
        match name.as_str() {
            "--port" => port = value.parse().ok()?,
            "--delay-ms" => delay_ms = value.parse().ok()?,
            "--mb-per-s" => mb_per_s = value.parse().ok().filter(|&rate| rate > 0)?,
            _ => return None,
        }
    }
    let delay = Duration::from_millis(delay_ms.into());
    Some((port, Link { delay, bytes_per_s: f64::from(mb_per_s) * 1e6 }))
}

async fn serve(port: u16, link: Link) -> std::io::Result<Infallible> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port)))?;
    let listener = socket.listen(BACKLOG)?;
    let server = Arc::new(Server::new(link));
    println!("http://{}", listener.local_addr()?);
    loop {
        let (stream, _) = listener.accept().await?;
        let server = server.clone();
        // An error ends only its connection.
        tokio::spawn(async move {
            stream.set_nodelay(true).ok();
            let service = service_fn(|request| server.reply(request));
            http1::Builder::new().serve_connection(TokioIo::new(stream), service).await
        });
    }
}

// One thread, because threads that wake each other cost more than the work.
#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let Some((port, link)) = parse_options(std::env::args().skip(1)) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    let Err(error) = serve(port, link).await;
    eprintln!("ebb-cheap-s3: can't serve on port {port}: {error}");
    ExitCode::FAILURE
}
