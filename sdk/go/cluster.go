package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"lukechampine.com/blake3"

	"example/berthv1"
)

// cluster is a connection for generated clients. It fails over between servers, so writes need an idempotency key.
type cluster struct {
	servers  []*grpc.ClientConn
	failures atomic.Uint64
	secret   string
}

func connect(addresses []string, token string) (*cluster, error) {
	secret, fingerprint, ok := strings.Cut(token, ".")
	if !ok {
		return nil, errors.New("BERTH_TOKEN must be a complete token from `berth token create`")
	}
	c := &cluster{secret: secret}
	for _, address := range addresses {
		server, err := grpc.NewClient(address, grpc.WithTransportCredentials(pinnedCA(fingerprint)))
		if err != nil {
			return nil, err
		}
		c.servers = append(c.servers, server)
	}
	return c, nil
}

// pinnedCA accepts only server certificates signed by the CA with this fingerprint.
func pinnedCA(fingerprint string) credentials.TransportCredentials {
	verify := func(state tls.ConnectionState) error {
		roots, intermediates := x509.NewCertPool(), x509.NewCertPool()
		for _, certificate := range state.PeerCertificates {
			if hash := blake3.Sum256(certificate.Raw); hex.EncodeToString(hash[:16]) == fingerprint {
				roots.AddCert(certificate)
			} else {
				intermediates.AddCert(certificate)
			}
		}
		_, err := state.PeerCertificates[0].Verify(x509.VerifyOptions{Roots: roots, Intermediates: intermediates, DNSName: "server.berth.internal"})
		return err
	}
	// verify replaces verification against the system roots.
	return credentials.NewTLS(&tls.Config{InsecureSkipVerify: true, VerifyConnection: verify})
}

func (c *cluster) Invoke(ctx context.Context, method string, request, reply any, options ...grpc.CallOption) error {
	deadline := time.Now().Add(15 * time.Second)
	for {
		attempt, cancel := context.WithTimeout(c.withToken(ctx), 5*time.Second)
		var trailer metadata.MD
		err := c.server().Invoke(attempt, method, request, reply, append(options, grpc.Trailer(&trailer))...)
		cancel()
		retryable, err := classify(err, trailer)
		if !retryable || ctx.Err() != nil || time.Now().After(deadline) {
			return err
		}
		c.failures.Add(1)
		time.Sleep(200 * time.Millisecond)
	}
}

// classify reports whether a retry may succeed. Berth errors carry an ErrorDetail; all others are transport errors.
func classify(err error, trailer metadata.MD) (bool, error) {
	var detail berthv1.ErrorDetail
	encoded := trailer.Get("grpc-status-details-bin")
	if len(encoded) == 0 || proto.Unmarshal([]byte(encoded[0]), &detail) != nil {
		return status.Code(err) == codes.Unavailable || status.Code(err) == codes.DeadlineExceeded, err
	}
	// No leader, overloaded, and outcome unknown.
	retryable := slices.Contains([]string{"E902", "E903", "E904"}, detail.Code)
	return retryable, fmt.Errorf("%s: %s", detail.Code, detail.Message)
}

// NewStream does not fail over, because only the caller knows where to resume.
func (c *cluster) NewStream(
	ctx context.Context, kind *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	return c.server().NewStream(c.withToken(ctx), kind, method, options...)
}

func (c *cluster) server() *grpc.ClientConn {
	return c.servers[c.failures.Load()%uint64(len(c.servers))]
}

func (c *cluster) withToken(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+c.secret)
}
