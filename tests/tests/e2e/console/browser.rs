//! Headless Chromium, driven through the DevTools protocol on a pipe. It ends when the pipe closes, also if the test is killed.

use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;
use xsan_tests::{eventually, tools};

/// The limit of each step, for a heavily loaded machine.
pub const STEP_SECONDS: u64 = 60;

const OPTIONS: &[&str] = &[
    "--headless",
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--disable-dev-shm-usage",
    "--no-first-run",
    // The browser can reach nothing but the loopback address.
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-quic",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
];

pub struct Browser {
    child: Child,
    messages: Receiver<Value>,
    profile: PathBuf,
    session: Option<Value>,
    calls: u64,
    axe: String,
    /// Exceptions of scripts, and violations of the content security policy.
    pub errors: Vec<String>,
}

impl Browser {
    /// Starts a browser with its profile in `dir`; `None` if the tools are missing.
    pub fn start(dir: &Path) -> Option<Self> {
        let axe = std::env::var_os("XSAN_AXE").and_then(|path| std::fs::read_to_string(path).ok());
        let (Some(program), Some(axe)) = (std::env::var_os("XSAN_BROWSER"), axe) else {
            tools::skipped("XSAN_BROWSER or XSAN_AXE is not set, so the console is not tested: scripts/test sets them");
            return None;
        };
        let profile = dir.join("browser");
        let mut command = Command::new("sh");
        command.args(["-c", r#"exec "$0" "$@" 3<&0 4>&1 </dev/null >&2"#]).arg(program).args(OPTIONS);
        command.arg(format!("--user-data-dir={}", profile.display()));
        if std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0) {
            // Chromium does not start as root with its sandbox.
            command.arg("--no-sandbox");
        }
        let log = std::fs::File::create(dir.join("browser.log")).expect("a log file");
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log).spawn().expect("a shell");
        let (sender, messages) = sync_channel(1024);
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        std::thread::spawn(move || {
            let mut parsed = output.split(0).map_while(|message| serde_json::from_slice(&message.ok()?).ok());
            parsed.try_for_each(|message| sender.send(message)).ok()
        });
        let mut browser = Self { child, messages, profile, session: None, calls: 0, axe, errors: Vec::new() };
        let target = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        let attached = browser.call("Target.attachToTarget", json!({"targetId": target["targetId"], "flatten": true}));
        browser.session = Some(attached["sessionId"].clone());
        browser.call("Runtime.enable", json!({}));
        browser.call("Log.enable", json!({}));
        browser.call("Emulation.setFocusEmulationEnabled", json!({"enabled": true}));
        browser.set_screen(1280, "light");
        Some(browser)
    }

    fn try_call(&mut self, method: &str, parameters: Value) -> Result<Value, String> {
        self.calls += 1;
        let mut request = json!({"id": self.calls, "method": method, "params": parameters});
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        // A browser that has ended is reported below, with its log.
        drop(self.child.stdin.as_mut().expect("a pipe").write_all(format!("{request}\0").as_bytes()));
        loop {
            let message = self.messages.recv_timeout(Duration::from_secs(STEP_SECONDS)).unwrap_or_else(|error| {
                let log = std::fs::read_to_string(self.profile.with_extension("log")).unwrap_or_default();
                panic!("{method}: {error}\n{log}")
            });
            if message["id"] == self.calls {
                return message.get("result").cloned().ok_or_else(|| message["error"].to_string());
            }
            if message["method"] == "Runtime.exceptionThrown" || message["params"]["entry"]["source"] == "security" {
                self.errors.push(message["params"].to_string());
            }
        }
    }

    pub fn call(&mut self, method: &str, parameters: Value) -> Value {
        self.try_call(method, parameters).unwrap_or_else(|error| panic!("{method}: {error}"))
    }

    fn try_evaluate(&mut self, script: &str) -> Result<Value, String> {
        let parameters = json!({"expression": script, "awaitPromise": true, "returnByValue": true});
        let result = self.try_call("Runtime.evaluate", parameters)?;
        result
            .get("exceptionDetails")
            .map_or_else(|| Ok(result["result"]["value"].clone()), |error| Err(error.to_string()))
    }

    pub fn evaluate(&mut self, script: &str) -> Value {
        self.try_evaluate(script).unwrap_or_else(|error| panic!("{script:.200}: {error}\n{}", self.text("body")))
    }

    /// The visible text of an element.
    pub fn text(&mut self, selector: &str) -> String {
        let text = self.try_evaluate(&format!("document.querySelector({selector:?})?.innerText"));
        text.unwrap_or_default().as_str().unwrap_or_default().to_owned()
    }

    pub fn wait_for(&mut self, selector: &str, text: &str) {
        eventually(&format!("{selector} shows {text:?}"), || match self.text(selector).contains(text) {
            true => Ok(()),
            false => Err(self.text("body")),
        });
    }

    /// Runs `cause`, and waits for the page that it leads to.
    fn navigate(&mut self, cause: impl FnOnce(&mut Self)) {
        self.evaluate("window.isOld = true");
        cause(self);
        eventually("the next page is loaded", || {
            let is_loaded = self.try_evaluate("!window.isOld && document.readyState == 'complete'")?;
            if is_loaded == true { Ok(()) } else { Err(self.text("body")) }
        });
    }

    /// Opens an address, or a path of the current site.
    pub fn open(&mut self, address: &str) {
        let origin = if address.starts_with('/') { self.evaluate("location.origin") } else { json!("") };
        let url = format!("{}{address}", origin.as_str().expect("an origin"));
        self.navigate(|browser| drop(browser.call("Page.navigate", json!({"url": url}))));
    }

    /// Activates a link or button with the keyboard.
    pub fn press(&mut self, selector: &str) {
        eventually(selector, || self.try_evaluate(&format!("document.querySelector({selector:?}).focus()")).map(drop));
        let enter = json!({"type": "keyDown", "key": "Enter", "text": "\r", "windowsVirtualKeyCode": 13});
        self.navigate(|browser| drop(browser.try_call("Input.dispatchKeyEvent", enter)));
    }

    /// Replaces the text of a field, or selects an option.
    pub fn fill(&mut self, name: &str, text: &str) {
        let script = format!(
            "{{ const field = document.querySelector('[name={name:?}]'); field.focus(); field.value = {};
                field.dispatchEvent(new Event('input', {{bubbles: true}})); }}",
            json!(text)
        );
        eventually(&format!("the form has the field {name}"), || self.try_evaluate(&script).map(drop));
    }

    pub fn set_screen(&mut self, width: u32, scheme: &str) {
        let metrics = json!({"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": false});
        self.call("Emulation.setDeviceMetricsOverride", metrics);
        self.call(
            "Emulation.setEmulatedMedia",
            json!({"features": [{"name": "prefers-color-scheme", "value": scheme}]}),
        );
    }

    /// Stores the whole page in the directory `XSAN_SCREENSHOTS`, if that is set.
    fn take_screenshot(&mut self) {
        let Some(dir) = std::env::var_os("XSAN_SCREENSHOTS") else { return };
        let page = self.evaluate("location.pathname.replaceAll('/', '-')");
        let name = format!("{}-{:05}{}.png", self.child.id(), self.calls, page.as_str().expect("a path"));
        let image = self.call("Page.captureScreenshot", json!({"captureBeyondViewport": true}));
        let bytes = data_encoding::BASE64.decode(image["data"].as_str().expect("an image").as_bytes()).expect("Base64");
        std::fs::write(Path::new(&dir).join(name), bytes).expect("written");
    }

    /// Checks the page with axe-core, both wide and light, and narrow and dark.
    /// At 1,024 pixels, no table may need scrolling.
    pub fn assert_accessible(&mut self) {
        self.set_screen(1024, "light");
        self.take_screenshot();
        let clipped = "[...document.querySelectorAll('.scroll')].filter(it => it.scrollWidth > it.clientWidth)
            .map(it => `${location.pathname}: ${it.ariaLabel}`)";
        assert_eq!(self.evaluate(clipped), json!([]));
        self.evaluate(&format!("{}; 0", self.axe));
        let findings = "axe.run({preload: false, resultTypes: ['violations']}).then(result => result.violations
            .filter(rule => ['serious', 'critical'].includes(rule.impact))
            .map(rule => `${location.pathname} ${rule.id}: ${rule.nodes[0].html} ${rule.nodes[0].failureSummary}`))";
        for (width, scheme) in [(360, "dark"), (1280, "light")] {
            self.set_screen(width, scheme);
            assert_eq!(self.evaluate(findings), json!([]), "{scheme}");
            let overflow = self.evaluate("document.documentElement.scrollWidth > innerWidth && location.pathname");
            assert_eq!(overflow, false, "the page is wider than {width} pixels");
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        // The pipe closes when the browser has ended.
        while self.messages.recv_timeout(Duration::from_secs(10)).is_ok() {}
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
