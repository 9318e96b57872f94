# A restore kept the check of a later goal without its job, and the wave passed on that check.
seed 1
leads 1
cluster 0
cluster 0
customers 0
weft secret set shop/key --value a
weft apply {"metadata":{"name":"chain","namespace":"shop"},"spec":{"fleet":{"clusterSelector":{},"rollout":{"waves":[{"clusters":1,"pause":"manual"}]}},"services":[{"name":"till","image":"app:1","env":{"V":"0"},"minReadySeconds":1,"secrets":[{"name":"key","env":"KEY"}]}]}}
sleep 5
weft apply {"metadata":{"name":"chain","namespace":"shop"},"spec":{"fleet":{"clusterSelector":{},"rollout":{"waves":[{"clusters":1,"pause":"manual"}]}},"services":[{"name":"till","image":"app:1","env":{"V":"1"},"minReadySeconds":1,"secrets":[{"name":"key","env":"KEY"}]}]}}
weft rollout promote shop/chain
weft backup --out mesh.backup
weft rollout promote shop/chain
weft apply {"metadata":{"name":"chain","namespace":"shop"},"spec":{"fleet":{"clusterSelector":{},"rollout":{"waves":[{"clusters":1,"pause":"manual"}],"check":"smoke"}},"services":[{"name":"till","image":"app:1","env":{"V":"1"},"minReadySeconds":1,"secrets":[{"name":"key","env":"KEY"}]},{"name":"smoke","image":"app:crash","env":{"V":"2"},"restart":"never"}]}}
weft restore mesh.backup
await 30
