# settle: leads that had gone back began no incarnation once their last application was deleted
seed 2951
leads 1
cluster 1
cluster 0
sleep 3
weft apply --wait {"metadata":{"name":"app","namespace":"shop"},"spec":{"grants":[{"toHostsOf":"cluster0"},{"toHostsOf":"cluster1"}],"services":[{"env":{"V":"9"},"image":"app:latest","imagePullSecrets":["key"],"name":"db","ports":[{"name":"http","port":80}]}]}}
follow 3
weft secret delete shop/key
snapshot leads
weft restart shop/app/db --wait
weft secret set shop/key
revert leads
weft delete shop/app
