package amqpshard

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"testing"

	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/stretchr/testify/require"
)

func writePEM(t *testing.T, kind string, content []byte) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file.pem")
	require.NoError(t, os.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: content}), 0o600))
	return path
}

func TestPolicyCheckUsesTheConnectionsTLSSettings(t *testing.T) {
	t.Parallel()
	// The server has a private authority, demands a client certificate, and reports the server name as a policy.
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = fmt.Fprintf(w, `{"items": [{"effective_policy_definition": {"overflow": %q}}]}`, r.TLS.ServerName)
	}))
	server.TLS = &tls.Config{ClientAuth: tls.RequireAnyClientCert}
	server.StartTLS()
	t.Cleanup(server.Close)

	certificate := server.TLS.Certificates[0]
	key, err := x509.MarshalPKCS8PrivateKey(certificate.PrivateKey)
	require.NoError(t, err)
	certFile := writePEM(t, "CERTIFICATE", certificate.Certificate[0])
	query := "?" + url.Values{
		"cacertfile": {certFile}, "certfile": {certFile}, "keyfile": {writePEM(t, "PRIVATE KEY", key)},
		"server_name_indication": {"example.com"},
	}.Encode()
	settings := &tls.Config{
		RootCAs: x509.NewCertPool(), ServerName: "example.com",
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &certificate, nil },
	}
	settings.RootCAs.AddCert(server.Certificate())

	for name, tt := range map[string]struct {
		url        string // It is not dialed.
		settings   *tls.Config
		serverName string
	}{
		"URL":                  {"amqps://127.0.0.1/" + query, nil, "example.com"},
		"URL of another host":  {"amqps://broker.invalid/" + query, nil, ""},
		"config":               {"amqps://127.0.0.1/", settings, "example.com"},
		"config, another host": {"amqps://broker.invalid/", settings, ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			config := Config{URLs: []string{tt.url}, ManagementURL: server.URL}
			config.Connection = amqp.Config{TLSClientConfig: tt.settings}
			policies, err := fetchPolicies(t.Context(), config, []string{"orders"})
			require.NoError(t, err)
			require.Equal(t, tt.serverName, policies[0].Overflow)
		})
	}

	_, err = fetchPolicies(t.Context(), Config{
		URLs: []string{"amqps://broker.invalid/"}, ManagementURL: server.URL,
		Connection: amqp.Config{TLSClientConfig: &tls.Config{InsecureSkipVerify: true, Certificates: server.TLS.Certificates}},
	}, []string{"orders"})
	require.ErrorContains(t, err, "certificate", "the password must not go to another host unverified")
}
