# Leads that went back into an earlier wave took the sites of the later one back to the stable revision.
seed 1
leads 1
cluster 0
cluster 0
customers 0
weft secret set shop/key --value a
weft apply {"metadata":{"name":"chain","namespace":"shop"},"spec":{"fleet":{"clusterSelector":{},"rollout":{"waves":[{"clusters":1,"pause":"manual"}]}},"services":[{"name":"till","image":"app:1","env":{"V":"0"},"minReadySeconds":1,"secrets":[{"name":"key","env":"KEY"}]}]}}
sleep 5
weft apply {"metadata":{"name":"chain","namespace":"shop"},"spec":{"fleet":{"clusterSelector":{},"rollout":{"waves":[{"clusters":1,"pause":"manual"}]}},"services":[{"name":"till","image":"app:1","env":{"V":"1"},"minReadySeconds":1,"secrets":[{"name":"key","env":"KEY"}]}]}}
sleep 5
snapshot leads
weft rollout promote shop/chain
sleep 28
revert leads
sleep 20
