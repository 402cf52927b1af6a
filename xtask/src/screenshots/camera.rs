//! Takes pictures through Chromium's DevTools pipe. Its `--screenshot` option does not wait for streamed responses.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use base64::Engine as _;
use eventstream_support::process::{Process, child_command};
use serde_json::{Value, json};

const WIDTH: u32 = 1280;

pub struct Camera {
    _browser: Process,
    pipe: BufReader<UnixStream>,
    session: Value,
}

impl Camera {
    pub fn start(browser: &Command) -> io::Result<Self> {
        let ((ours, theirs), mut command) = (UnixStream::pair()?, child_command("sh"));
        ours.set_read_timeout(Some(Duration::from_secs(60)))?;
        // Chromium reads descriptor 3, and writes to 4.
        command.args(["-c", r#"exec "$0" "$@" --remote-debugging-pipe --hide-scrollbars 3<&0 4<&0"#]);
        command.arg(browser.get_program()).args(browser.get_args()).stdin(OwnedFd::from(theirs)).stderr(Stdio::null());
        command.envs(browser.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let process = Process::spawn(&mut command).map_err(|error| io::Error::other(error.to_string()))?;
        let mut camera = Self { _browser: process, pipe: BufReader::new(ours), session: "".into() };
        let target = camera.call("Target.createTarget", &json!({"url": "about:blank"}))?;
        camera.session = camera
            .call("Target.attachToTarget", &json!({"targetId": target["targetId"], "flatten": true}))?["sessionId"]
            .take();
        Ok(camera)
    }

    pub fn open(&mut self, url: &str, height: u32) -> io::Result<()> {
        self.call(
            "Emulation.setDeviceMetricsOverride",
            &json!({"width": WIDTH, "height": height, "deviceScaleFactor": 1, "mobile": false}),
        )?;
        self.call("Page.navigate", &json!({"url": url})).map(drop)
    }

    /// Takes a picture of some rows of pixels.
    pub fn png(&mut self, rows: Range<u32>) -> io::Result<Vec<u8>> {
        let clip = json!({"x": 0, "y": rows.start, "width": WIDTH, "height": rows.len(), "scale": 1});
        let picture = self.call("Page.captureScreenshot", &json!({"clip": clip}))?;
        base64::prelude::BASE64_STANDARD.decode(picture["data"].as_str().unwrap_or_default()).map_err(io::Error::other)
    }

    fn call(&mut self, method: &str, parameters: &Value) -> io::Result<Value> {
        write!(
            self.pipe.get_ref(),
            "{}\0",
            json!({"id": 1, "sessionId": self.session, "method": method, "params": parameters})
        )?;
        for message in (&mut self.pipe).split(0) {
            let message: Value = serde_json::from_slice(&message?)?;
            if message["id"] == 1 {
                return message.get("result").cloned().ok_or_else(|| io::Error::other(message.to_string()));
            }
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}
