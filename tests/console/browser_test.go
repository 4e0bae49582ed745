package console_test

import (
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/net/websocket"

	"github.com/watermillidempotent/watermill-idempotent/internal/testutil/testdb"
)

// patience is for what must happen.
const patience = time.Minute

// tab is one of a browser, by the Chrome DevTools Protocol.
type tab struct {
	testing.TB
	conn     *websocket.Conn
	calls    int
	loads    int
	site     string   // other addresses are foreign
	problems []string // that the browser reports
}

func openTab(t testing.TB, site string) *tab {
	t.Helper()
	browser := testdb.Server(t, "TEST_CHROMIUM_URL")
	request, err := http.NewRequestWithContext(t.Context(), http.MethodPut, browser+"/json/new?about:blank", nil)
	if err != nil {
		t.Fatal(err)
	}
	answer, err := http.DefaultClient.Do(request)
	if err != nil {
		t.Fatal(err)
	}
	defer answer.Body.Close()
	var target struct{ WebSocketDebuggerURL string }
	if err := json.NewDecoder(answer.Body).Decode(&target); err != nil {
		t.Fatal(err)
	}
	p := &tab{TB: t, site: site}
	if p.conn, err = websocket.Dial(target.WebSocketDebuggerURL, "", browser); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { p.call("Page.close", nil); _ = p.conn.Close() })
	for _, domain := range []string{"Page", "Runtime", "Log", "Network"} {
		p.call(domain+".enable", nil)
	}
	return p
}

type fields map[string]any

// call returns the result of a method.
func (p *tab) call(method string, params fields) (result struct {
	Data   string // of a screenshot, in base64
	Result struct{ Value json.RawMessage }
}) {
	p.Helper()
	p.calls++
	if err := websocket.JSON.Send(p.conn, fields{"id": p.calls, "method": method, "params": params}); err != nil {
		p.Fatal(method, err)
	}
	for {
		answer := p.receive()
		if answer.ID != p.calls {
			continue
		}
		if answer.Error != nil {
			p.Fatal(method, string(answer.Error))
		}
		if err := json.Unmarshal(answer.Result, &result); err != nil {
			p.Fatal(method, err)
		}
		return result
	}
}

type answer struct {
	ID            int
	Method        string
	Params        json.RawMessage
	Result, Error json.RawMessage
}

func (p *tab) receive() (a answer) {
	p.Helper()
	_ = p.conn.SetReadDeadline(time.Now().Add(patience))
	if err := websocket.JSON.Receive(p.conn, &a); err != nil {
		p.Fatal("the browser says nothing: ", err)
	}
	var event struct {
		Request struct{ URL string }
		Entry   struct{ Text string }
	}
	switch a.Method {
	case "Page.loadEventFired":
		p.loads++
	case "Network.requestWillBeSent":
		if _ = json.Unmarshal(a.Params, &event); !strings.HasPrefix(event.Request.URL, p.site) {
			p.problems = append(p.problems, "asks a foreign address: "+event.Request.URL)
		}
	case "Log.entryAdded":
		_ = json.Unmarshal(a.Params, &event)
		p.problems = append(p.problems, event.Entry.Text)
	case "Runtime.exceptionThrown", "Runtime.consoleAPICalled":
		p.problems = append(p.problems, string(a.Params))
	}
	return a
}

// load returns when the page is there to which do leads.
func (p *tab) load(do func()) {
	p.Helper()
	before := p.loads
	for do(); p.loads == before; {
		p.receive()
	}
}

func (p *tab) open(address string) {
	p.Helper()
	p.load(func() { p.call("Page.navigate", fields{"url": address}) })
}

// run returns the value of a script, which may be a promise.
func (p *tab) run(script string, value any) {
	p.Helper()
	result := p.call("Runtime.evaluate", fields{"expression": script, "awaitPromise": true, "returnByValue": true})
	if value == nil {
		return
	}
	if err := json.Unmarshal(result.Result.Value, value); err != nil {
		p.Fatalf("%s: %v", script, err)
	}
}

func (p *tab) screenshot(file string) {
	p.Helper()
	var height int
	p.size(1280, 100)
	p.run("document.documentElement.scrollHeight", &height)
	p.size(1280, height) // so that what sticks to the window's end is at its place
	image, err := base64.StdEncoding.DecodeString(p.call("Page.captureScreenshot", nil).Data)
	if err := errors.Join(err, os.WriteFile(file, image, 0o644)); err != nil {
		p.Fatal(err)
	}
}

func (p *tab) size(width, height int) {
	p.Helper()
	p.call("Emulation.setDeviceMetricsOverride", fields{"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false})
}

// axeVersion is that of the checks for accessibility.
const axeVersion = "4.14.1"

// installing keeps parallel tests from running npm in one directory.
var installing sync.Mutex

// axe returns the script of axe-core, which npm brings once.
func axe(t testing.TB) string {
	t.Helper()
	installing.Lock()
	defer installing.Unlock()
	cache, err := os.UserCacheDir()
	if err != nil {
		t.Fatal(err)
	}
	dir := filepath.Join(cache, "watermill-idempotent-axe-"+axeVersion)
	file := filepath.Join(dir, "node_modules", "axe-core", "axe.min.js")
	if _, err := os.Stat(file); err != nil {
		install := exec.CommandContext(t.Context(), "npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", "--prefix", dir, "axe-core@"+axeVersion)
		if out, err := install.CombinedOutput(); err != nil {
			t.Fatal(fmt.Errorf("npm: %w\n%s", err, out))
		}
	}
	script, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return string(script)
}
