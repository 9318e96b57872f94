// Package conformance runs the published suite of the Multi-Cluster Services API, unchanged.
package conformance

import (
	"testing"

	suite "sigs.k8s.io/mcs-api/conformance"
)

func TestConformance(t *testing.T) {
	suite.TestConformance(t)
}
