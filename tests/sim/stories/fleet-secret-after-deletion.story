# A value that followed a secret's deletion started no revision.
seed 1
leads 1
cluster 0
cluster 0
customers 0
weft secret set shop/key --value a
weft apply {"metadata":{"name":"chain","namespace":"shop"},"spec":{"fleet":{"clusterSelector":{},"rollout":{"waves":[{"clusters":1,"pause":"manual"}]}},"services":[{"name":"till","image":"app:1","env":{"V":"0"},"minReadySeconds":1,"secrets":[{"name":"key","env":"KEY"}]}]}}
sleep 8
weft secret delete shop/key
weft secret set shop/key --value b
