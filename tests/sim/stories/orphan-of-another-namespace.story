# secrets: a restricted deployer read the name of another namespace's orphan in the list of clusters
seed 95720
leads 1
cluster 2
cluster 0
weft publish allow shop
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"1"},"image":"app:1","name":"web","ports":[{"name":"http","port":80,"publish":{"port":8080}}],"secrets":[{"env":"KEY","name":"key"}]}]}}
weft secret set bank/key
weft cluster set cluster0 --labels vault=no
weft secret set bank/key
weft secret set shop/key
sleep 3
weft apply {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"1"},"image":"app:1","name":"web","ports":[{"name":"http","port":80,"publish":{"port":8080}}],"secrets":[{"env":"KEY","name":"key"}]}]}}
weft backup --out mesh.backup
weft cluster drain cluster0
replace leads
weft namespace restrict bank
weft delete shop/app
read bank
