# data: an agent on an old disk started its stored orders although the leads had refused it
seed 2876
leads 1
cluster 2 takeover
cluster 0
weft secret set shop/key
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"1"},"image":"app:latest","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
weft secret delete shop/key
weft migrate shop/app/db/0 --to cluster0/n0-4 --abandon-data --wait
weft apply {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"4"},"image":"app:latest","name":"db","ports":[{"name":"http","port":80}],"volumes":[{"mountPath":"/data","name":"data"}]}]}}
weft apply --wait {"metadata":{"name":"other","namespace":"team"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"},{"service":"api","toNamespace":"shop"}],"services":[]}}
snapshot cluster0/n0-4
weft restart shop/app/db
follow 3
revert cluster0/n0-4
