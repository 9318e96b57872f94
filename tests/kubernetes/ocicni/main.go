// Command ocicni sets up, checks or tears down a pod's network through CRI-O's library, as a CRI-O that has just started.
//
//	ocicni add|check|del POD [ANNOTATION=VALUE]
//
// The pod's network namespace is /run/netns/POD.
package main

import (
	"log"
	"os"
	"strings"

	"github.com/cri-o/ocicni/pkg/ocicni"
)

func main() {
	plugin, err := ocicni.InitCNINoInotify("", "/etc/cni/net.d", "/run/ocicni", "/opt/cni/bin")
	if err != nil {
		log.Fatal(err)
	}
	name := os.Args[2]
	annotations := map[string]string{"kubernetes.io/config.source": "api"}
	for _, word := range os.Args[3:] {
		key, value, _ := strings.Cut(word, "=")
		annotations[key] = value
	}
	pod := ocicni.PodNetwork{
		Name: name, Namespace: "shop", ID: name, UID: name, NetNS: "/run/netns/" + name,
		RuntimeConfig: map[string]ocicni.RuntimeConfig{plugin.GetDefaultNetworkName(): {PodAnnotations: &annotations}},
	}
	switch os.Args[1] {
	case "add":
		_, err = plugin.SetUpPod(pod)
	case "check":
		_, err = plugin.GetPodNetworkStatus(pod)
	case "del":
		err = plugin.TearDownPod(pod)
	default:
		log.Fatalf("unknown command %q", os.Args[1])
	}
	if err != nil {
		log.Fatal(err)
	}
}
