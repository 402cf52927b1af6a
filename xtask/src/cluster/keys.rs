//! Reads key presses from the terminal without waiting for Enter.

use std::io::{IsTerminal as _, Read as _, stdin};
use std::sync::mpsc::{Receiver, channel};

use eventstream_support::{Error, Result};
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};

/// A source of key presses. Restores the terminal settings when dropped.
pub struct Keys {
    before: Termios,
    pub pressed: Receiver<char>,
}

impl Keys {
    /// Starts reading keys. Returns `None` if stdin is not a terminal.
    pub fn listen() -> Result<Option<Self>> {
        if !stdin().is_terminal() {
            return Ok(None);
        }
        let failed = |error: rustix::io::Errno| Error::of_io("terminal", &error.into());
        let before = tcgetattr(stdin()).map_err(failed)?;
        let mut settings = before.clone();
        // Leave `ISIG` set, so that Ctrl-C still raises SIGINT.
        settings.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
        tcsetattr(stdin(), OptionalActions::Now, &settings).map_err(failed)?;
        let (press, pressed) = channel();
        std::thread::spawn(move || {
            for byte in stdin().lock().bytes().map_while(std::result::Result::ok) {
                if press.send(char::from(byte)).is_err() {
                    return;
                }
            }
        });
        Ok(Some(Self { before, pressed }))
    }
}

impl Drop for Keys {
    fn drop(&mut self) {
        let _ = tcsetattr(stdin(), OptionalActions::Now, &self.before);
    }
}
