//! The terminal of `ebb top`: its modes, its keys, and the cells of a frame as ANSI sequences.

use ebb_cli::exit::CliError;
use ratatui_core::buffer::{Buffer, Cell};
use ratatui_core::layout::Rect;
use ratatui_core::style::{Color, Modifier};
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetwinsize, tcsetattr,
};
use std::io::{Read, Write, stdin, stdout};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

/// Switches to the second screen, and hides the cursor. And the reverse.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[0m\x1b[?25h\x1b[?1049l";
/// A larger terminal is used only in part.
const SIDE_MAX: u16 = 250;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Key {
    Up,
    Down,
    Left,
    Right,
    Enter,
    Tab,
    Char(char),
    /// No key: the terminal has another size.
    Resized,
}

/// The keys in the bytes of one read.
fn keys_in(mut bytes: &[u8]) -> Vec<Key> {
    let mut keys = Vec::new();
    loop {
        let (key, rest) = match bytes {
            [] => return keys,
            [0x1b, b'[' | b'O', rest @ ..] => {
                // A sequence ends with its first letter, or with a tilde.
                let end = rest.iter().position(|byte| *byte >= b'@');
                let arrows = [Key::Up, Key::Down, Key::Right, Key::Left];
                let arrow =
                    end.and_then(|end| arrows.get(usize::from(rest[end].checked_sub(b'A')?)));
                (arrow.copied(), end.map_or(&[][..], |end| &rest[end + 1..]))
            }
            [b'\r' | b'\n', rest @ ..] => (Some(Key::Enter), rest),
            [b'\t', rest @ ..] => (Some(Key::Tab), rest),
            [0x7f | 0x08, rest @ ..] => (Some(Key::Left), rest),
            // Ctrl-C
            [0x03, rest @ ..] => (Some(Key::Char('q')), rest),
            [byte, rest @ ..] => (Some(Key::Char(char::from(*byte))), rest),
        };
        keys.extend(key);
        bytes = rest;
    }
}

/// The parameters of the sequence that selects a cell's style.
fn style_of(cell: &Cell, has_colors: bool) -> String {
    let modifiers = [(Modifier::BOLD, ";1"), (Modifier::DIM, ";2"), (Modifier::REVERSED, ";7")];
    let modifiers = modifiers.into_iter().filter(|(one, _)| cell.modifier.contains(*one));
    let color = match cell.fg {
        _ if !has_colors => "",
        Color::Red => ";31",
        Color::Green => ";32",
        Color::Yellow => ";33",
        Color::Blue => ";34",
        Color::Cyan => ";36",
        _ => "",
    };
    modifiers.map(|(_, code)| code).chain([color]).collect()
}

fn print(text: &str) -> Result<(), CliError> {
    let mut out = stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush()).map_err(|e| CliError::of_printing(&e))
}

/// Dropping it gives the terminal back as it was.
pub(super) struct Terminal {
    /// `None`: the standard input is no terminal.
    modes: Option<Termios>,
    shown: Buffer,
    keys: mpsc::Receiver<Key>,
    resized: Signal,
}

impl Terminal {
    pub(super) fn enter() -> Result<Self, CliError> {
        let failed = |e: std::io::Error| CliError::new(format!("cannot use the terminal: {e}"));
        let resized = signal(SignalKind::window_change()).map_err(failed)?;
        let (sender, keys) = mpsc::channel(64);
        let modes = tcgetattr(stdin()).ok();
        if let Some(mut raw) = modes.clone() {
            // Without ISIG, Ctrl-Z can't leave the shell on the second screen.
            raw.local_modes -= LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG;
            raw.special_codes[SpecialCodeIndex::VMIN] = 1;
            tcsetattr(stdin(), OptionalActions::Now, &raw).map_err(|e| failed(e.into()))?;
            std::thread::spawn(move || {
                let mut bytes = [0; 256];
                while let Ok(n @ 1..) = stdin().read(&mut bytes) {
                    for key in keys_in(&bytes[..n]) {
                        let _ = sender.try_send(key);
                    }
                }
            });
        }
        let terminal = Self { modes, shown: Buffer::default(), keys, resized };
        print(ENTER).map(|()| terminal)
    }

    pub(super) async fn key(&mut self) -> Key {
        tokio::select! {
            Some(key) = self.keys.recv() => key,
            _ = self.resized.recv() => Key::Resized,
        }
    }

    /// Shows a frame. Only cells that have changed are written.
    pub(super) fn draw(&mut self, frame: impl FnOnce(&mut Buffer)) -> Result<(), CliError> {
        let size = tcgetwinsize(stdout()).ok().filter(|size| size.ws_col > 0 && size.ws_row > 0);
        let (columns, rows) = size.map_or((80, 24), |size| (size.ws_col, size.ws_row));
        let area = Rect::new(0, 0, columns.min(SIDE_MAX), rows.min(SIDE_MAX));
        let (mut next, mut text) = (Buffer::empty(area), String::new());
        frame(&mut next);
        if self.shown.area != area {
            self.shown = Buffer::empty(area);
            text += "\x1b[0m\x1b[2J";
        }
        let has_colors = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        let (mut cursor, mut style) = (None, None);
        for (x, y, cell) in self.shown.diff(&next) {
            if cursor != Some((x, y)) {
                text += &format!("\x1b[{};{}H", y + 1, x + 1);
            }
            let own = style_of(cell, has_colors);
            if style.as_ref() != Some(&own) {
                text += &format!("\x1b[0{own}m");
            }
            text += cell.symbol();
            (cursor, style) = (Some((x + 1, y)), Some(own));
        }
        self.shown = next;
        print(&text)
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = print(LEAVE);
        if let Some(modes) = &self.modes {
            let _ = tcsetattr(stdin(), OptionalActions::Now, modes);
        }
    }
}

#[test]
fn an_unknown_sequence_presses_no_key() {
    let keys = keys_in(b"\x1b[A\x1b[15~\x1b[1;5f\x1bOBf\r\x1b[");
    assert_eq!(keys, [Key::Up, Key::Down, Key::Char('f'), Key::Enter]);
}
