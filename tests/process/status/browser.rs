//! Controls one tab of headless Chromium through the DevTools protocol.

use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Binary, Process};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::websocket::WebSocketClient;

/// The flags with which Chromium shows no window and contacts nothing but the pages that it is told to open.
const FLAGS: [&str; 14] = [
    "--headless",
    "--remote-debugging-port=0",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-default-apps",
    "--disable-extensions",
    "--disable-sync",
    "--disable-breakpad",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--no-first-run",
    "--no-proxy-server",
    "--hide-scrollbars",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
];

/// The start of the line in which Chromium prints the URL of its WebSocket.
const LISTENING: &str = "DevTools listening on ws://";

/// The time between two looks at the page.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A running browser. Dropping it ends the browser and deletes its profile.
pub(super) struct Browser {
    socket: WebSocketClient<TcpStream>,
    /// The session of the tab, once it has been opened.
    session: Option<Value>,
    commands: u64,
    /// The uncaught exceptions and the violations of the content security policy so far.
    pub errors: Vec<String>,
    process: Process,
    _profile: Scratch,
}

impl Browser {
    /// Starts the `chromium` on `PATH`, and opens an empty tab.
    pub(super) fn start() -> Result<Browser> {
        let dirs = std::env::var_os("PATH").unwrap_or_default();
        let found = std::env::split_paths(&dirs).map(|dir| dir.join("chromium")).find(|path| path.exists());
        let hint = "install it, for example with `apt install chromium`";
        let chromium = Binary::at("chromium", &found.unwrap_or_else(|| "chromium".into()), hint)?;
        let profile = Scratch::new("chromium")?;
        let profile_flag = format!("--user-data-dir={}", profile.path().display());
        // Chromium refuses to run its sandbox as root.
        let sandbox_flag = rustix::process::geteuid().is_root().then_some("--no-sandbox");
        let process = chromium.spawn(FLAGS.into_iter().chain([&*profile_flag]).chain(sandbox_flag))?;
        process.wait_for_line(LISTENING, 4 * HANG_TIMEOUT);
        let lines = process.lines();
        let url = lines.iter().find_map(|line| line.strip_prefix(LISTENING)?.split_once('/'));
        let (address, path) = url.with_context(|| format!("Chromium did not start: {lines:?}"))?;
        let stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(4 * HANG_TIMEOUT))?;
        let socket = WebSocketClient::open(stream, &format!("GET /{path}"), &[("Host", address)])?;
        let mut browser =
            Browser { socket, session: None, commands: 0, errors: Vec::new(), process, _profile: profile };
        let target = browser.call("Target.createTarget", json!({ "url": "about:blank" }))?["targetId"].take();
        let mut attached =
            browser.call("Target.attachToTarget", json!({ "targetId": target, "flatten": true }))?;
        browser.session = Some(attached["sessionId"].take());
        browser.call("Runtime.enable", json!({}))?;
        browser.call("Log.enable", json!({}))?;
        Ok(browser)
    }

    /// Sends a command and returns its result.
    fn call(&mut self, method: &str, params: Value) -> Result<Value> {
        self.commands += 1;
        let mut command = json!({ "id": self.commands, "method": method, "params": params });
        if let Some(session) = &self.session {
            command["sessionId"] = session.clone();
        }
        self.socket.send(command.to_string())?;
        loop {
            let mut message = self.socket.receive()?;
            if message["id"] == self.commands {
                ensure!(message["error"].is_null(), "{method} failed: {message}");
                return Ok(message["result"].take());
            }
            if message["method"] == "Runtime.exceptionThrown"
                || message["params"]["entry"]["source"] == "security"
            {
                self.errors.push(message["params"].to_string());
            }
        }
    }

    /// Loads `url` in the tab.
    pub(super) fn open(&mut self, url: &str) -> Result<()> {
        self.call("Page.navigate", json!({ "url": url })).map(drop)
    }

    /// Runs `script` in the page, waits for it if it is a promise, and returns its value.
    pub(super) fn evaluate(&mut self, script: &str) -> Result<Value> {
        let params = json!({ "expression": script, "returnByValue": true, "awaitPromise": true });
        let mut result = self.call("Runtime.evaluate", params)?;
        ensure!(result["exceptionDetails"].is_null(), "{script} failed: {result}");
        Ok(result["result"]["value"].take())
    }

    /// Returns the text that the page shows, which is empty while a page is being loaded.
    pub(super) fn text(&mut self) -> String {
        let text = self.evaluate("document.body.innerText").unwrap_or_default();
        text.as_str().unwrap_or_default().to_owned()
    }

    /// Waits until the page shows all of `texts` at once.
    pub(super) fn wait_for(&mut self, texts: &[&str]) -> Result<()> {
        let found = wait_until(2 * HANG_TIMEOUT, || {
            std::thread::sleep(POLL_INTERVAL);
            let shown = self.text();
            texts.iter().all(|text| shown.contains(text))
        });
        assert!(found.is_some(), "the page does not show {texts:?}:\n{}\n{:?}", self.text(), self.errors);
        Ok(())
    }

    /// Waits until `script` evaluates to true.
    pub(super) fn wait_until(&mut self, script: &str) -> Result<()> {
        let found = wait_until(2 * HANG_TIMEOUT, || {
            std::thread::sleep(POLL_INTERVAL);
            self.evaluate(script).is_ok_and(|value| value == true)
        });
        assert!(found.is_some(), "{script} never holds:\n{}\n{:?}", self.text(), self.errors);
        Ok(())
    }

    /// Sets the width of the window in pixels, and the preferred color scheme: `light` or `dark`.
    pub(super) fn set_screen(&mut self, width: u32, scheme: &str) -> Result<()> {
        let metrics = json!({ "width": width, "height": 640, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", metrics)?;
        let features = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
        self.call("Emulation.setEmulatedMedia", features).map(drop)
    }

    /// Checks that the page is no wider than the window, and writes a picture of all of it to `file`.
    pub(super) fn screenshot(&mut self, file: &Path) -> Result<()> {
        // The charts take on a new width with the next report.
        self.evaluate("new Promise(done => setTimeout(done, 1200))")?;
        let size = self.evaluate(
            "[innerWidth, document.documentElement.scrollWidth, document.documentElement.scrollHeight]",
        )?;
        let clip = json!({ "x": 0, "y": 0, "width": size[1], "height": size[2], "scale": 1 });
        let picture =
            self.call("Page.captureScreenshot", json!({ "clip": clip, "captureBeyondViewport": true }))?;
        std::fs::write(file, STANDARD.decode(picture["data"].as_str().unwrap_or_default())?)?;
        assert_eq!(size[0], size[1], "the page in {} is wider than the window", file.display());
        Ok(())
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // After SIGTERM, Chromium ends its helper processes before the profile is deleted.
        let _ = self.process.terminate();
    }
}
