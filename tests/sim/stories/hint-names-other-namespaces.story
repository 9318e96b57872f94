# The hint of a 404 listed other namespaces' services to a restricted deployer.
seed 98
leads 1
cluster 0
weft apply {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"}],"services":[{"name":"web","image":"app:1","env":{"V":"0"},"ports":[{"name":"http","port":80}]}]}}
weft namespace restrict bank
read bank
