package kafkaprobe

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"strings"

	"github.com/IBM/sarama"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

// OptionsFromSarama returns the options with which franz-go connects and logs in as sarama does with config, which must
// have passed its Validate. It fails only for a SASL mechanism that it cannot translate, such as GSSAPI.
func OptionsFromSarama(config *sarama.Config) ([]kgo.Opt, error) {
	login, options := config.Net.SASL, []kgo.Opt{dialOption(config)}
	if !login.Enable {
		return options, nil
	}
	switch login.Mechanism {
	case sarama.SASLTypeOAuth:
		return append(options, kgo.SASL(oauth.Oauth(func(ctx context.Context) (oauth.Auth, error) {
			return awaitToken(ctx, login.TokenProvider)
		}))), nil
	case sarama.SASLTypePlaintext, sarama.SASLTypeSCRAMSHA256, sarama.SASLTypeSCRAMSHA512:
		return append(options, kgo.SASL(Mechanism(strings.ToLower(string(login.Mechanism)), login.User, login.Password))), nil
	}
	return nil, fmt.Errorf("the SASL mechanism %s cannot be taken from sarama's config", login.Mechanism)
}

// awaitToken returns when ctx ends, so that a slow provider cannot delay a shutdown. Nothing can interrupt the provider.
func awaitToken(ctx context.Context, provider sarama.AccessTokenProvider) (oauth.Auth, error) {
	var token *sarama.AccessToken
	done := make(chan error, 1)
	go func() {
		var err error
		token, err = provider.Token()
		done <- err
	}()
	select {
	case <-ctx.Done():
		return oauth.Auth{}, ctx.Err()
	case err := <-done:
		if err != nil {
			return oauth.Auth{}, err
		}
		return oauth.Auth{Token: token.Token, Extensions: token.Extensions}, nil
	}
}

// Mechanism returns the SCRAM mechanism with the given lower-case name, and PLAIN for any other name.
func Mechanism(name, user, password string) sasl.Mechanism {
	switch name {
	case "scram-sha-256":
		return scram.Auth{User: user, Pass: password}.AsSha256Mechanism()
	case "scram-sha-512":
		return scram.Auth{User: user, Pass: password}.AsSha512Mechanism()
	default:
		return plain.Auth{User: user, Pass: password}.AsMechanism()
	}
}

// dialOption lets franz-go reach the brokers as sarama does: through its proxy or from its local address, and with its TLS.
func dialOption(config *sarama.Config) kgo.Opt {
	settings := config.Net
	var encryption *tls.Config
	if settings.TLS.Enable {
		encryption = cmp.Or(settings.TLS.Config, &tls.Config{MinVersion: tls.VersionTLS12})
	}
	dial := (&net.Dialer{LocalAddr: settings.LocalAddr}).DialContext
	if settings.Proxy.Enable && settings.Proxy.Dialer != nil {
		// Like sarama, call only Dial. A DialContext could be that of an embedded net.Dialer, and bypass the proxy.
		dial = proxyDial(settings.Proxy.Dialer.Dial).withContext
	} else if settings.LocalAddr == nil {
		return kgo.DialTLSConfig(encryption)
	}
	return kgo.Dialer(func(ctx context.Context, network, host string) (net.Conn, error) {
		ctx, cancel := context.WithTimeout(ctx, settings.DialTimeout)
		defer cancel()
		conn, err := dial(ctx, network, host)
		if err != nil || encryption == nil {
			return conn, err
		}
		name, _, _ := net.SplitHostPort(host)
		forHost := encryption.Clone()
		forHost.ServerName = cmp.Or(forHost.ServerName, name)
		encrypted := tls.Client(conn, forHost)
		if err := encrypted.HandshakeContext(ctx); err != nil {
			return nil, errors.Join(err, conn.Close())
		}
		return encrypted, nil
	})
}

type proxyDial func(network, host string) (net.Conn, error)

// withContext returns when ctx ends. Nothing can interrupt the dial itself, so it continues, and closes a late connection.
func (dial proxyDial) withContext(ctx context.Context, network, host string) (net.Conn, error) {
	connected, failed := make(chan net.Conn), make(chan error, 1)
	go func() {
		conn, err := dial(network, host)
		if err != nil {
			failed <- err
			return
		}
		select {
		case connected <- conn:
		case <-ctx.Done():
			_ = conn.Close()
		}
	}()
	failure := &net.OpError{Op: "dial", Net: network} // After this type of error, franz-go tries another broker.
	select {
	case conn := <-connected:
		return conn, nil
	case failure.Err = <-failed:
	case <-ctx.Done():
		failure.Err = ctx.Err()
	}
	return nil, failure
}
