//! Tests the gateway's live topic page in a real browser.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use eventstream_tests::engine_process::Setup;
use eventstream_tests::serve::Gateway;
use eventstream_tests::{browser, skipped};
use serde_json::{Value, json};
use tempfile::TempDir;
use tungstenite::{Message, WebSocket};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A headless Chromium that shows one page, which tests inspect over the DevTools WebSocket.
pub struct Browser {
    child: Child,
    _profile: TempDir,
    socket: WebSocket<TcpStream>,
}

impl Browser {
    /// Opens `url`. The error explains why the browser is unavailable.
    pub fn open(url: &str) -> Result<Self, &'static str> {
        let profile = TempDir::new().unwrap();
        let mut command = browser::command(profile.path())?;
        command.arg("--remote-debugging-port=0");
        let mut child = command.arg(url).stderr(Stdio::piped()).spawn().unwrap();
        let mut reported = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
        let address = reported.find_map(|line| Some(line.split_once("ws://127.0.0.1:")?.1.to_owned()));
        let port: u16 = address
            .and_then(|rest| rest.split('/').next()?.parse().ok())
            .expect("the browser prints its DevTools address");
        // Keep draining stderr, so that the browser does not block on a full pipe.
        std::thread::spawn(move || reported.for_each(drop));
        let agent: ureq::Agent = ureq::Agent::config_builder().proxy(None).build().into();
        // The browser listens before it has opened its first page.
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let page = loop {
            let mut answer = agent.get(format!("http://127.0.0.1:{port}/json/list")).call().unwrap();
            let pages: Value = serde_json::from_str(&answer.body_mut().read_to_string().unwrap()).unwrap();
            if let Some(page) = pages.as_array().unwrap().iter().find(|page| page["type"] == "page") {
                break page.clone();
            }
            assert!(Instant::now() < deadline, "the browser opens no page: {pages}");
            std::thread::sleep(Duration::from_millis(50));
        };
        let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let (socket, _) = tungstenite::client(page["webSocketDebuggerUrl"].as_str().unwrap(), stream).unwrap();
        Ok(Self { child, _profile: profile, socket })
    }

    /// Evaluates a JavaScript expression on the page.
    pub fn evaluate(&mut self, expression: &str) -> Value {
        let request = json!({"id": 1, "method": "Runtime.evaluate", "params": {"expression": expression}});
        self.socket.send(Message::text(request.to_string())).unwrap();
        loop {
            if let Message::Text(text) = self.socket.read().unwrap() {
                let answer: Value = serde_json::from_str(&text).unwrap();
                if answer["id"] == 1 {
                    return answer["result"]["result"]["value"].clone();
                }
            }
        }
    }

    pub fn wait_for(&mut self, expression: &str) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while self.evaluate(expression) != true {
            let page = self.evaluate("document.body.innerText");
            assert!(Instant::now() < deadline, "timed out waiting for {expression}; {page}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts a reverse proxy that serves the gateway only under `/prefix`, one request per connection. Returns its port.
fn proxy(gateway_port: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let forward = move |mut client: TcpStream| -> std::io::Result<()> {
        let line = BufReader::new(&client).lines().next().transpose()?.unwrap_or_default();
        if let Some(path) = line.split(' ').nth(1).and_then(|path| path.strip_prefix("/prefix")) {
            let mut gateway = TcpStream::connect(("127.0.0.1", gateway_port))?;
            gateway.write_all(format!("GET /{} HTTP/1.0\r\n\r\n", path.trim_start_matches('/')).as_bytes())?;
            std::io::copy(&mut gateway, &mut client)?;
        }
        client.shutdown(Shutdown::Write)
    };
    std::thread::spawn(move || {
        listener.incoming().flatten().for_each(|client| drop(std::thread::spawn(move || forward(client))));
    });
    port
}

#[test]
fn a_page_shows_a_topic_live() {
    let setup = Setup::default().same_tcp_port();
    let engine = setup.start();
    let gateway = Gateway::start(&engine, "");
    let mut browser =
        match Browser::open(&format!("http://127.0.0.1:{}/prefix?filter=sensor/%23", proxy(gateway.port()))) {
            Ok(browser) => browser,
            Err(reason) => return skipped("a_page_shows_a_topic_live", reason),
        };
    browser.wait_for("document.querySelector('[role=status]')?.textContent === 'Subscribed to sensor/#'");
    assert_eq!(gateway.post("/v1/events?topic=sensor/temp", "23.5 <b>").status, 200);
    browser.wait_for("document.querySelector('td:last-child')?.textContent === '23.5 <b>'");

    engine.drain().assert_balanced();
    browser.wait_for("document.querySelector('[role=status]').textContent.startsWith('Reconnecting')");
    let engine = setup.start();
    browser.wait_for("document.querySelector('[role=status]').textContent === 'Subscribed to sensor/#'");
    assert_eq!(gateway.post("/v1/events?topic=sensor/temp", "24").status, 200);
    browser.wait_for("document.querySelector('td:last-child').textContent === '24'");
    drop(browser);
    engine.drain().assert_balanced();
}
