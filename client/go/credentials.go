package millpond

import (
	"encoding/base64"
	"encoding/json"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"time"
)

// tokenReadInterval is how often a token's file is read again, at most, while the token is accepted.
const tokenReadInterval = time.Second

// For tokenLateness after the JWT in a file has expired, refused calls are repeated, since its successor may
// be late. A client that has connected waits without a limit. A broker's clock may be ahead by tokenSkew.
const (
	tokenLateness = time.Minute
	tokenSkew     = 5 * time.Second
)

var (
	wholeToken  = regexp.MustCompile(`^(mpt_[a-z0-9-]{1,40}_[0-9a-f]{48}|e[wy][\w-]+=*\.[\w-]+=*\.[\w-]*=*)$`)
	tokenSecret = regexp.MustCompile(`(?i)(mpt_[a-z0-9-]*_)[0-9a-f]{8,}`)
)

// credential is what a client shows with every call. The zero value shows nothing. Its errors never repeat a
// secret.
type credential struct {
	path    string // of a file with the token, which may be renewed; empty for other credentials
	setting string // what has named the file

	mu     sync.Mutex
	header string // the value of the metadata "authorization"
	readAt time.Time

	log      *slog.Logger // nil until a broker has accepted the credential
	warnedAt time.Time
}

// credentialOfEnvironment takes the first that is set of a token, a token's file, and a user.
func credentialOfEnvironment() (*credential, error) {
	if token := strings.TrimSpace(strings.TrimPrefix(os.Getenv("MILLPOND_TOKEN"), byteOrderMark)); token != "" {
		if !wholeToken.MatchString(token) {
			return nil, notAToken("MILLPOND_TOKEN")
		}
		return tokenCredential(token)
	}
	if path := os.Getenv("MILLPOND_TOKEN_FILE"); path != "" {
		return fileCredential("MILLPOND_TOKEN_FILE", path)
	}
	name, password := os.Getenv("MILLPOND_USER"), os.Getenv("MILLPOND_PASSWORD")
	switch {
	case name == "":
		return &credential{}, nil
	case password == "":
		return nil, errorf(ErrInvalidConfig, "MILLPOND_PASSWORD is not set, but MILLPOND_USER is")
	}
	return userCredential(name, password)
}

func notAToken(what string) error {
	return errorf(ErrInvalidConfig,
		"%s is not a token: give all of it, as `millpond token create` printed it", what)
}

func tokenCredential(token string) (*credential, error) {
	switch {
	case token == "":
		return &credential{}, nil
	case !isPrintableASCII(token):
		return nil, errorf(ErrInvalidConfig, "the token must be printable ASCII")
	}
	return &credential{header: "Bearer " + token}, nil
}

func userCredential(name, password string) (*credential, error) {
	if strings.Contains(name, ":") {
		return nil, errorf(ErrInvalidConfig, "the user's name has a colon, which user names may not have")
	}
	return &credential{header: "Basic " + base64.StdEncoding.EncodeToString([]byte(name+":"+password))}, nil
}

func fileCredential(setting, path string) (*credential, error) {
	path, err := filepath.Abs(path) // the program may change its directory
	if err != nil {
		return nil, errorf(ErrInvalidConfig, "%s: the file cannot be read", setting).because(err)
	}
	c := &credential{path: path, setting: setting}
	return c, c.read()
}

// read takes the token from the file. After an error, the last token stays in use.
func (c *credential) read() error {
	c.readAt = time.Now()
	text, err := readText(c.setting, c.path)
	if err != nil {
		return err
	}
	token := strings.TrimSpace(string(text))
	if !wholeToken.MatchString(token) {
		return notAToken(c.setting + ": the text in " + c.path)
	}
	c.header = "Bearer " + token
	return nil
}

// current returns the header for a call, which is empty without a credential.
func (c *credential) current() string { return c.noOlderThan(tokenReadInterval) }

// hasReplaced says whether the token was renewed since a call has shown this header.
func (c *credential) hasReplaced(shown string) bool { return c.noOlderThan(0) != shown }

// accepted records that the client has connected, so that a rejected JWT is no mistake in its configuration.
func (c *credential) accepted(log *slog.Logger) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.log = log
}

// awaitsRenewal says whether a rejected header has the file's JWT, and the client should wait for the next.
func (c *credential) awaitsRenewal(shown string) bool {
	parts := strings.Split(shown, ".")
	if c.path == "" || len(parts) != 3 {
		return false
	}
	var claims struct{ Exp float64 }
	text, err := base64.RawURLEncoding.DecodeString(strings.TrimRight(parts[1], "="))
	if err != nil || json.Unmarshal(text, &claims) != nil {
		return false
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.log != nil {
		if time.Since(c.warnedAt) >= time.Minute {
			c.warnedAt = time.Now()
			c.log.Warn("millpond: the token was rejected; waiting for a new token", "file", c.path)
		}
		return true
	}
	late := time.Since(time.Unix(int64(claims.Exp), 0))
	return -tokenSkew <= late && late < tokenLateness
}

func (c *credential) noOlderThan(age time.Duration) string {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.path != "" && time.Since(c.readAt) >= age {
		about, err := os.Stat(c.path)
		if err == nil && about.Mode().IsRegular() { // a pipe can be read only once
			_ = c.read() // the file may be half written
		}
	}
	return c.header
}
