//! `ebb top`: the page in a terminal. Without a terminal it prints one frame as text.

mod frame;
pub(crate) mod print;
mod terminal;

use crate::cluster::local::{dead_controller, local_layout};
use crate::observe::watch::{Action, File, Overview, PAGE_FILES, Watcher};
use ebb_cli::exit::{CliError, DENIED};
use ebb_cli::target::Target;
use ebb_cli::{find, output};
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use std::io::IsTerminal;
use std::time::Duration;
use terminal::{Key, Terminal};

/// Pause between two looks at the cluster.
const EVERY: Duration = Duration::from_secs(1);
/// Columns of a frame that is printed as text.
const TEXT_COLUMNS: u16 = 100;
/// With so many calls in progress, keys that would start another are ignored.
const CALLS_MAX: usize = 8;

/// Arguments of `ebb top`.
#[derive(clap::Args, Debug)]
pub(crate) struct Top {
    /// Print one frame as text, and end; the default without a terminal
    #[arg(long)]
    once: bool,
}

/// The state of the file browser.
#[derive(Default)]
struct Browser {
    /// Empty for the root. Else it begins with a slash.
    path: String,
    /// The name before each page up to the shown one, but for the first.
    afters: Vec<String>,
    files: Vec<File>,
    selected: usize,
}

/// All that a frame shows.
#[derive(Default)]
struct View {
    overview: Option<Overview>,
    /// Why the last look failed.
    away: Option<String>,
    /// The outcome of the last action.
    said: String,
    /// `None`: the overview is shown.
    browser: Option<Browser>,
    /// Lines of the overview above the screen.
    scrolled: usize,
    /// The number of nodes that Enter sets.
    nodes: Option<u32>,
}

/// The end of a call.
enum Done {
    Looked(Result<Box<Overview>, CliError>, Vec<Option<File>>),
    Listed(Result<Browser, CliError>),
    Acted(Result<String, CliError>),
}

type Call<'a> = LocalBoxFuture<'a, Done>;

struct Source<'a> {
    cli: &'a Target,
    meta: ebb_rpc::MetaClient,
    user: Option<String>,
}

impl Source<'_> {
    async fn watcher(&self) -> Result<Watcher, CliError> {
        Watcher::new(self.meta.clone(), self.user.as_deref()).await
    }

    async fn overview(&self) -> Result<Overview, CliError> {
        let mut overview = self.watcher().await?.overview().await?;
        if let Some(cluster) = &mut overview.cluster {
            cluster.safety.warn(dead_controller(self.cli));
            let layout = local_layout(self.cli);
            cluster.safety.disk_loss += &crate::observe::watch::of_embedded_bucket(layout.as_ref());
        }
        Ok(overview)
    }

    /// Looks at the cluster and at the shown files, after a pause.
    fn look(&self, view: &View) -> Call<'_> {
        let files = view.browser.iter().flat_map(|browser| &browser.files);
        let files: Vec<_> =
            files.filter_map(|file| Some((file.name.clone(), file.attr.as_ref()?.inode))).collect();
        Box::pin(async {
            tokio::time::sleep(EVERY).await;
            let files = async { self.watcher().await?.files(files).await };
            let (overview, files) = tokio::join!(self.overview(), files);
            Done::Looked(overview.map(Box::new), files.unwrap_or_default())
        })
    }

    fn list(&self, path: String, afters: Vec<String>) -> Call<'_> {
        let list = async move {
            let after = afters.last().map_or("", String::as_str);
            let files = self.watcher().await?.list(&path, after).await?;
            Ok(Browser { path, afters, files, selected: 0 })
        };
        list.map(Done::Listed).boxed_local()
    }

    fn act(&self, action: Action, path: String) -> Call<'_> {
        async move { self.watcher().await?.act(action, &path).await }.map(Done::Acted).boxed_local()
    }

    fn scale(&self, nodes: Option<u32>) -> Call<'_> {
        let local = local_layout(self.cli);
        let scale = async move { self.watcher().await?.scale(nodes, local.as_ref()).await };
        scale.map(Done::Acted).boxed_local()
    }
}

impl Browser {
    fn press<'a>(&mut self, key: Key, source: &'a Source<'_>) -> Option<Call<'a>> {
        let file = self.files.get(self.selected);
        let path = file.map(|file| format!("{}/{}", self.path, file.name));
        let mut afters = self.afters.clone();
        match key {
            Key::Up => self.selected = self.selected.saturating_sub(1),
            Key::Down if self.selected + 1 < self.files.len() => self.selected += 1,
            Key::Enter | Key::Right if file?.is_directory() => {
                return Some(source.list(path?, Vec::new()));
            }
            Key::Left => {
                return Some(source.list(self.path.rsplit_once('/')?.0.into(), Vec::new()));
            }
            Key::Char('n') if self.files.len() == PAGE_FILES => {
                afters.push(self.files.last()?.name.clone());
                return Some(source.list(self.path.clone(), afters));
            }
            Key::Char('p') => return afters.pop().map(|_| source.list(self.path.clone(), afters)),
            Key::Char('f') => return Some(source.act(Action::Flush, path?)),
            Key::Char('w') => return Some(source.act(Action::Warm, path?)),
            Key::Char('e') => return Some(source.act(Action::Evict, path?)),
            _ => {}
        }
        None
    }
}

impl View {
    /// Returns the call that a key starts.
    fn press<'a>(&mut self, key: Key, source: &'a Source<'_>) -> Option<Call<'a>> {
        self.said.clear();
        let asked = self.nodes.take();
        let cluster = self.overview.as_ref().and_then(|overview| overview.cluster.as_ref());
        let nodes = asked.or(cluster.map(|cluster| cluster.desired_nodes));
        match (key, &mut self.browser) {
            (Key::Tab, Some(_)) => self.browser = None,
            (Key::Tab, None) => return Some(source.list(String::new(), Vec::new())),
            (_, Some(browser)) => return browser.press(key, source),
            (Key::Up, None) => self.scrolled = self.scrolled.saturating_sub(1),
            (Key::Down, None) => self.scrolled += 1,
            (Key::Char('f'), None) => return Some(source.act(Action::Flush, "/".into())),
            (Key::Char('a'), None) => return Some(source.scale(None)),
            (Key::Char('+'), None) => self.nodes = nodes.map(|nodes| nodes.saturating_add(1)),
            (Key::Char('-'), None) => self.nodes = nodes.map(|nodes| nodes.saturating_sub(1)),
            (Key::Enter, None) => return Some(source.scale(Some(asked?))),
            _ => {}
        }
        None
    }

    /// Takes the end of a call. Fails if the token is dead.
    fn take(&mut self, done: Done) -> Result<(), CliError> {
        match done {
            Done::Looked(Err(e), _) if e.code() == DENIED => return Err(e),
            Done::Looked(Err(e), _) => self.away = Some(e.to_string()),
            Done::Looked(Ok(overview), fresh) => {
                (self.overview, self.away) = (Some(*overview), None);
                let id = |file: &File| file.attr.as_ref().map(|attr| attr.inode);
                for file in fresh.into_iter().flatten() {
                    let mut shown = self.browser.iter_mut().flat_map(|b| &mut b.files);
                    if let Some(old) = shown.find(|f| id(f) == id(&file) && f.name == file.name) {
                        *old = file;
                    }
                }
            }
            Done::Listed(Ok(browser)) => (self.browser, self.said) = (Some(browser), String::new()),
            Done::Acted(Ok(outcome)) => self.said = outcome,
            Done::Listed(Err(e)) | Done::Acted(Err(e)) => self.said = e.to_string(),
        }
        Ok(())
    }
}

/// `ebb top`
pub(crate) async fn top(cli: &Target, args: &Top) -> Result<(), CliError> {
    let user = find::token(cli)?.and_then(|c| Some(c.token()?.claims().user.clone()));
    let source = Source { cli, meta: find::meta(cli)?, user };
    let overview = source.overview().await?;
    if cli.json {
        return output::json(&overview);
    }
    let is_dumb = std::env::var("TERM").is_ok_and(|term| term == "dumb");
    if args.once || is_dumb || !std::io::stdout().is_terminal() {
        let lines = frame::overview(&overview, TEXT_COLUMNS);
        return lines.iter().try_for_each(|line| output::line(line.to_string().trim_end()));
    }
    let mut view = View { overview: Some(overview), ..View::default() };
    let mut stopped = std::pin::pin!(ebb_cli::signals::stop()?);
    let mut terminal = Terminal::enter()?;
    let mut calls = FuturesUnordered::from_iter([source.look(&view)]);
    loop {
        terminal.draw(|buffer| frame::draw(&mut view, buffer))?;
        tokio::select! {
            () = &mut stopped => return Ok(()),
            key = terminal.key() => match key {
                Key::Char('q') => return Ok(()),
                Key::Resized => {}
                _ if calls.len() >= CALLS_MAX => {}
                key => if let Some(call) = view.press(key, &source) {
                    calls.push(call);
                    view.said = "Working…".into();
                },
            },
            Some(done) = calls.next() => {
                let has_looked = matches!(done, Done::Looked(..));
                view.take(done)?;
                calls.extend(has_looked.then(|| source.look(&view)));
            }
        }
    }
}
