//! Drives a headless Chromium over its DevTools WebSocket, with the mouse and the keyboard that a user has.

use std::net::TcpStream;
use std::process::Stdio;
use std::time::Duration;

use eventstream_support::process::Process;
use eventstream_support::{http, wait};
use eventstream_tests::browser;
use serde_json::{Value, json};
use tempfile::TempDir;
use tungstenite::{Message, WebSocket};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// A late result can move or redraw an element after it was located. This script keeps a click that misses from
/// reaching the page, so that it can be repeated.
const MISS_GUARD: &str = "(selector, isClick) => {
    window.guard = new AbortController();
    let pressed;
    const check = (event) => {
        pressed ??= document.querySelector(selector);
        guard.hasMissed ||= !pressed?.contains(event.target);
        if (!guard.hasMissed) return;
        event.preventDefault();
        event.stopImmediatePropagation();
    };
    for (const type of isClick ? ['mousedown', 'mouseup', 'click'] : ['mousedown']) {
        addEventListener(type, check, {capture: true, once: true, signal: guard.signal});
    }
}";

/// A browser with one page.
pub struct Browser {
    _process: Process,
    profile: TempDir,
    socket: WebSocket<TcpStream>,
    /// Number of clicks and drags so far.
    pub click_count: usize,
}

impl Browser {
    /// Opens `url`. The error explains why the browser is unavailable.
    pub fn open(url: &str) -> Result<Self, &'static str> {
        let profile = TempDir::new().unwrap();
        let mut command = browser::command(profile.path())?;
        command.args(["--remote-debugging-port=0", "--window-size=1280,1000", "about:blank"]);
        let mut process = Process::spawn(command.stderr(Stdio::piped())).unwrap();
        let line = process.stderr.find("ws://127.0.0.1:", 0, 3 * WAIT_TIMEOUT);
        let port = line.and_then(|line| line.text.split_once("ws://127.0.0.1:")?.1.split('/').next()?.parse().ok());
        let port: u16 = port.unwrap_or_else(|| panic!("{}", process.failure("printed no DevTools address")));
        // The browser listens before it has opened its first page.
        let page = wait::poll(WAIT_TIMEOUT, 50, || {
            let pages = http::get(port, "/json/list").unwrap().json();
            pages.as_array().unwrap().iter().find(|page| page["type"] == "page").cloned().ok_or(pages)
        });
        let page = page.expect("the browser opens a page");
        let stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let (socket, _) = tungstenite::client(page["webSocketDebuggerUrl"].as_str().unwrap(), stream).unwrap();
        let mut browser = Self { _process: process, profile, socket, click_count: 0 };
        for domain in ["Runtime", "Log"] {
            browser.call(&format!("{domain}.enable"), json!({}));
        }
        browser.call("Emulation.setFocusEmulationEnabled", json!({"enabled": true}));
        browser
            .call("Browser.setDownloadBehavior", json!({"behavior": "allow", "downloadPath": browser.profile.path()}));
        browser.call("Page.navigate", json!({"url": url}));
        Ok(browser)
    }

    /// Sends a command, and returns its result. Fails if a script has thrown or the security policy was violated.
    pub fn call(&mut self, method: &str, parameters: Value) -> Value {
        let request = Value::from_iter([("id", 1.into()), ("method", method.into()), ("params", parameters)]);
        self.socket.send(Message::text(request.to_string())).unwrap();
        loop {
            let Message::Text(text) = self.socket.read().unwrap() else { continue };
            let message: Value = serde_json::from_str(&text).unwrap();
            let is_violation = message["params"]["entry"]["source"] == "security";
            assert!(message["method"] != "Runtime.exceptionThrown" && !is_violation, "{message}");
            if message["id"] == 1 {
                return message["result"].clone();
            }
        }
    }

    /// Evaluates a JavaScript expression on the page. Returns null if it throws.
    pub fn evaluate(&mut self, expression: &str) -> Value {
        let parameters = json!({"expression": expression, "returnByValue": true, "awaitPromise": true});
        let result = self.call("Runtime.evaluate", parameters);
        if result["exceptionDetails"].is_null() { result["result"]["value"].clone() } else { Value::Null }
    }

    pub fn wait_for(&mut self, expression: &str) {
        let is_true = wait::until(WAIT_TIMEOUT, 30, || self.evaluate(expression) == true);
        assert!(is_true, "timed out waiting for {expression}; {}", self.evaluate("location + document.body.innerText"));
    }

    /// Waits until an element contains `text`.
    pub fn wait_for_text(&mut self, selector: &str, text: &str) {
        self.wait_for(&format!("{}.some((each) => each.textContent.includes({}))", all(selector), json!(text)));
    }

    /// Goes to an address of the engine's page, such as `events?live=1`, as the browser's Back button would.
    pub fn visit(&mut self, address: &str) {
        self.wait_for("document.querySelector('nav a') !== null");
        self.evaluate(&format!(
            "history.pushState(null, '', {}); dispatchEvent(new Event('popstate'))",
            json!(address)
        ));
    }

    /// Returns the text of each element that matches.
    pub fn texts(&mut self, selector: &str) -> Vec<String> {
        serde_json::from_value(self.evaluate(&format!("{}.map((each) => each.textContent)", all(selector)))).unwrap()
    }

    /// Clicks the first element that matches, once it is visible.
    pub fn click(&mut self, selector: &str) {
        self.drag(selector, 0.5, 0.5);
    }

    /// Drags across an element, between two fractions of its width.
    pub fn drag(&mut self, selector: &str, from: f64, to: f64) {
        let has_hit = wait::until(WAIT_TIMEOUT, 30, || {
            let place = self.locate(selector);
            self.evaluate(&format!("({MISS_GUARD})({}, {})", json!(selector), from == to));
            self.sweep_mouse(place, from, to);
            self.evaluate("guard.abort(), guard.hasMissed") != true
        });
        assert!(has_hit, "{selector} keeps moving away from the mouse");
        self.click_count += 1;
    }

    /// Returns an element's left edge, its vertical center and its width.
    fn locate(&mut self, selector: &str) -> [f64; 3] {
        // The element must have stopped moving, and must not be covered.
        let locate = format!(
            "(async (node) => {{ node.scrollIntoView({{block: 'nearest'}}); const box = () => node.getBoundingClientRect(); \
             const first = JSON.stringify(box()); await new Promise((done) => setTimeout(done, 50)); \
             const {{x, y, width, height}} = box(); \
             const isFree = node.contains(document.elementFromPoint(x + width / 2, y + height / 2)); \
             return isFree && first === JSON.stringify(box()) && [x, y + height / 2, width]; }})({}[0])",
            all(selector)
        );
        let found = wait::poll(WAIT_TIMEOUT, 30, || serde_json::from_value::<[f64; 3]>(self.evaluate(&locate)));
        found.unwrap_or_else(|_| panic!("no {selector} in {}", self.evaluate("document.body.innerText")))
    }

    fn sweep_mouse(&mut self, [x, y, width]: [f64; 3], from: f64, to: f64) {
        for (kind, at, buttons) in [("Moved", from, 0), ("Pressed", from, 1), ("Moved", to, 1), ("Released", to, 0)] {
            let button = if (kind, buttons) == ("Moved", 0) { "none" } else { "left" };
            let event = json!({
                "type": format!("mouse{kind}"), "x": x + at * width, "y": y, "button": button, "buttons": buttons,
                "clickCount": 1,
            });
            self.call("Input.dispatchMouseEvent", event);
        }
    }

    /// Clicks the top left corner of an element, whatever is there by then.
    pub fn press_on(&mut self, selector: &str) {
        let top =
            self.evaluate(&format!("(({{x, y}}) => [x + 2, y + 5, 0])({}[0].getBoundingClientRect())", all(selector)));
        self.sweep_mouse(serde_json::from_value(top).unwrap(), 0.0, 0.0);
    }

    /// Like [`drag`](Self::drag), with a finger.
    pub fn swipe(&mut self, selector: &str, from: f64, to: f64) {
        let [x, y, width] = self.locate(selector);
        for (kind, at) in [("Start", Some(from)), ("Move", Some(from.midpoint(to))), ("Move", Some(to)), ("End", None)]
        {
            let points = Vec::from_iter(at.map(|at| json!({"x": x + at * width, "y": y})));
            self.call("Input.dispatchTouchEvent", json!({"type": format!("touch{kind}"), "touchPoints": points}));
        }
    }

    /// Types over the text of an input.
    pub fn fill(&mut self, selector: &str, text: &str) {
        self.evaluate(&format!("{0}[0].focus(); {0}[0].select()", all(selector)));
        self.type_text(text);
    }

    pub fn type_text(&mut self, text: &str) {
        self.call("Input.insertText", json!({"text": text}));
    }

    /// Presses a key such as `Enter` or `ArrowDown`.
    pub fn press(&mut self, key: &str) {
        let text = if key == "Enter" { "\r" } else { "" };
        self.call("Input.dispatchKeyEvent", json!({"type": "keyDown", "key": key, "text": text}));
        self.call("Input.dispatchKeyEvent", json!({"type": "keyUp", "key": key}));
    }

    /// Waits for a download, removes its file, and returns its text.
    pub fn downloaded(&self, name: &str) -> String {
        let read = || std::fs::read_to_string(self.profile.path().join(name)).ok().filter(|text| !text.is_empty());
        let text = wait::poll(WAIT_TIMEOUT, 30, || read().ok_or(()));
        let text = text.unwrap_or_else(|()| panic!("{name} was not downloaded"));
        std::fs::remove_file(self.profile.path().join(name)).unwrap();
        text
    }
}

/// Returns an expression for the array of the elements that match.
fn all(selector: &str) -> String {
    format!("[...document.querySelectorAll({})]", json!(selector))
}
