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

// cluster is a connection for generated clients. It asks the next server when one fails, so each write needs a key.
type cluster struct {
	servers  []*grpc.ClientConn
	failures atomic.Uint64
	secret   string
}

func connect(addresses []string, token string) (*cluster, error) {
	secret, authority, ok := strings.Cut(token, ".")
	if !ok {
		return nil, errors.New("BERTH_TOKEN needs a whole token from `berth token create`")
	}
	c := &cluster{secret: secret}
	for _, address := range addresses {
		server, err := grpc.NewClient(address, grpc.WithTransportCredentials(trusting(authority)))
		if err != nil {
			return nil, err
		}
		c.servers = append(c.servers, server)
	}
	return c, nil
}

// trusting accepts only servers that were signed by the certificate with this fingerprint.
func trusting(authority string) credentials.TransportCredentials {
	verify := func(state tls.ConnectionState) error {
		roots := x509.NewCertPool()
		for _, certificate := range state.PeerCertificates {
			if hash := blake3.Sum256(certificate.Raw); hex.EncodeToString(hash[:16]) == authority {
				roots.AddCert(certificate)
			}
		}
		_, err := state.PeerCertificates[0].Verify(x509.VerifyOptions{Roots: roots, DNSName: "server.berth.internal"})
		return err
	}
	// verify takes the place of the check against the authorities of the system.
	return credentials.NewTLS(&tls.Config{InsecureSkipVerify: true, VerifyConnection: verify})
}

func (c *cluster) Invoke(ctx context.Context, method string, request, reply any, options ...grpc.CallOption) error {
	deadline := time.Now().Add(15 * time.Second)
	for {
		try, cancel := context.WithTimeout(c.withToken(ctx), 5*time.Second)
		var trailer metadata.MD
		err := c.server().Invoke(try, method, request, reply, append(options, grpc.Trailer(&trailer))...)
		cancel()
		again, err := judge(err, trailer)
		if !again || ctx.Err() != nil || time.Now().After(deadline) {
			return err
		}
		c.failures.Add(1)
		time.Sleep(200 * time.Millisecond)
	}
}

// judge says whether another try may succeed. An error of Berth has an ErrorDetail; others come from the connection.
func judge(err error, trailer metadata.MD) (bool, error) {
	var detail berthv1.ErrorDetail
	encoded := trailer.Get("grpc-status-details-bin")
	if len(encoded) == 0 || proto.Unmarshal([]byte(encoded[0]), &detail) != nil {
		return status.Code(err) == codes.Unavailable || status.Code(err) == codes.DeadlineExceeded, err
	}
	// No leader, overloaded, and outcome unknown.
	again := slices.Contains([]string{"E502", "E503", "E504"}, detail.Code)
	return again, fmt.Errorf("%s: %s", detail.Code, detail.Message)
}

// NewStream does not go on at another server, because only the caller knows from where.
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
